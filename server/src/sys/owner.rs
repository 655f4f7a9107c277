//! Acting as the owner of a data directory.

use nix::unistd::{Gid, Uid, setgid, setuid};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// If this process runs as root, switches to the user that the server in `directory` runs as.
/// Returns the path under which that user reaches the directory. A switch also changes the working
/// directory.
///
/// Writing as root and calling `chown` afterwards would be worse. A kill in between would leave
/// files that belong to root, and root would follow any symbolic links that the user has made.
pub(crate) fn become_owner(directory: &Path) -> io::Result<PathBuf> {
    // Prefer the owner of the `lock` file, which the server has created. The directory itself may
    // be a volume that belongs to root and is writable by a group.
    let file = fs::symlink_metadata(directory.join("lock")).or_else(|_| fs::metadata(directory));
    let owner = match file {
        Ok(file) if file.uid() != 0 && Uid::effective().is_root() => file,
        _ => return Ok(directory.to_owned()),
    };

    // The user may have no access to the parent directories, as with a container's volume on the
    // host. Enter the directory while still root, so that it remains reachable as `.`.
    let path = fs::canonicalize(directory)?;
    env::set_current_dir(&path)?;

    #[cfg(target_os = "linux")]
    nix::unistd::setgroups(&[])?;
    setgid(Gid::from_raw(owner.gid()))?;
    setuid(Uid::from_raw(owner.uid()))?;

    Ok(if path.exists() { path } else { ".".into() })
}
