//! Resolves paths, and detects changes to files without reading them.

use std::fs::{self, Metadata};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Makes `path` absolute if possible. Files are opened again later, when the application may have
/// changed its working directory.
pub(crate) fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// The metadata of a list of files. Two values differ if a file was modified, replaced or removed,
/// unless a write kept its length and fell within the resolution of its timestamps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FileFingerprints(Vec<Option<Fingerprint>>);

impl FileFingerprints {
    pub(crate) fn of(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> Self {
        let fingerprint = |path| fs::metadata(path).ok().map(Fingerprint::new);
        Self(paths.into_iter().map(fingerprint).collect())
    }

    /// Returns the time since the latest modification: zero if that is in the future, and
    /// `Duration::MAX` if no file has a modification time.
    pub(crate) fn age(&self) -> Duration {
        let latest = self
            .0
            .iter()
            .flatten()
            .filter_map(|file| file.modified)
            .max();
        latest.map_or(Duration::MAX, |time| time.elapsed().unwrap_or_default())
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Fingerprint {
    len: u64,
    modified: Option<SystemTime>,
    /// With `changed`, this reveals a replacement that preserves `len` and `modified`.
    #[cfg(unix)]
    inode: u64,
    /// The inode's change time, in seconds and nanoseconds.
    #[cfg(unix)]
    changed: (i64, i64),
}

impl Fingerprint {
    fn new(metadata: Metadata) -> Self {
        #[cfg(unix)]
        use std::os::unix::fs::MetadataExt;

        Self {
            len: metadata.len(),
            modified: metadata.modified().ok(),
            #[cfg(unix)]
            inode: metadata.ino(),
            #[cfg(unix)]
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        }
    }
}
