//! Acting as the owner of a data directory.

use nix::unistd::{Gid, Uid, setgid, setuid};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// If this process runs as root, switches to the user that the server in `directory` runs as.
/// Returns the path under which that user reaches the directory.
///
/// Unlike a later `chown`, this survives a kill, and root follows no links that the user has made.
pub(crate) fn become_owner(directory: &Path) -> io::Result<PathBuf> {
    // A volume may belong to root and be writable by a group, but the server creates `lock`.
    let file = fs::symlink_metadata(directory.join("lock")).or_else(|_| fs::metadata(directory));
    let owner = match file {
        Ok(file) if file.uid() != 0 && Uid::effective().is_root() => file,
        _ => return Ok(directory.to_owned()),
    };

    // The user may have no access to the parents, as with a container's volume on the host.
    let path = fs::canonicalize(directory)?;
    env::set_current_dir(&path)?;

    #[cfg(target_os = "linux")]
    nix::unistd::setgroups(&[])?;
    setgid(Gid::from_raw(owner.gid()))?;
    setuid(Uid::from_raw(owner.uid()))?;

    Ok(if path.exists() { path } else { ".".into() })
}
