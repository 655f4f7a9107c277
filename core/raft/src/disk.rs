//! The file system operations that storage needs. Tests replace them to simulate crashes.

use std::fs;
use std::io::{self, Seek, Write};
use std::path::{Path, PathBuf};

/// A directory.
pub(crate) trait RaftDisk: Send + Sync {
    /// Returns the whole contents of a file.
    fn read(&self, name: &str) -> io::Result<Vec<u8>>;

    /// Creates a file, or truncates it if it exists.
    fn create(&self, name: &str) -> io::Result<Box<dyn File>>;

    /// Renames a file, replacing `to` if it exists.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Deletes a file.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Fsyncs the directory, so that renames survive power loss.
    fn sync_directory(&self) -> io::Result<()>;

    /// Waits for the duration of `count` fsyncs. Blocking would not advance virtual time.
    #[cfg(test)]
    fn simulate_fsyncs(&self, _count: u32) -> futures_util::future::BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// A file that is open for writing.
pub(crate) trait File: Send {
    /// Writes `bytes` at the end. They are not durable until [`Self::sync`] returns.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Replaces contents of the same length in place. They must fit in one sector, which a disk
    /// writes atomically.
    fn overwrite(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Fsyncs the file's data.
    fn sync(&mut self) -> io::Result<()>;
}

/// A directory of the real file system.
pub(crate) struct RaftDirectory {
    path: PathBuf,
    /// Fsyncs a directory, which depends on the platform.
    sync: fn(&Path) -> io::Result<()>,
}

impl RaftDirectory {
    pub(crate) fn new(path: &Path, sync: fn(&Path) -> io::Result<()>) -> Self {
        Self {
            path: path.to_owned(),
            sync,
        }
    }
}

impl RaftDisk for RaftDirectory {
    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        fs::read(self.path.join(name))
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn File>> {
        Ok(Box::new(fs::File::create(self.path.join(name))?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path.join(name))
    }

    fn sync_directory(&self) -> io::Result<()> {
        (self.sync)(&self.path)
    }
}

impl File for fs::File {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_all(bytes)
    }

    fn overwrite(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.rewind()?;
        self.write_all(bytes)
    }

    fn sync(&mut self) -> io::Result<()> {
        self.sync_data()
    }
}
