//! Socket options, resource limits and file operations for the server.

pub(crate) use imp::{
    check_writable, configure_listener, create_private_directory, mode_if_world_accessible,
    sync_directory, uptime,
};
pub use imp::{open_files, raise_open_file_limit};
use socket2::{SockRef, TcpKeepalive};
use std::time::Duration;
use tokio::net::TcpStream;

/// Disables Nagle's algorithm and enables the detection of dead hosts.
///
/// The calls fail only on a broken connection, which the next read reports.
pub(crate) fn configure_socket(socket: &TcpStream) {
    let socket = SockRef::from(socket);
    let keepalive = TcpKeepalive::new()
        .with_time(Duration::from_secs(10))
        .with_interval(Duration::from_secs(3))
        .with_retries(3);

    let _ = socket.set_tcp_nodelay(true);
    let _ = socket.set_tcp_keepalive(&keepalive);
    #[cfg(target_os = "linux")]
    let _ = socket.set_tcp_user_timeout(Some(Duration::from_secs(10)));
}

#[cfg(unix)]
mod imp {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    use std::fs::{self, File};
    use std::io;
    use std::net::SocketAddr;
    use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
    use std::path::Path;
    use tokio::net::TcpSocket;

    /// macOS may reject a soft limit above this, although its hard limit is infinite. So this is
    /// the fallback if a higher limit is rejected.
    const OPEN_MAX: u64 = 10_240;

    /// Lets a restarted server bind while its old connections are in `TIME_WAIT`.
    pub(crate) fn configure_listener(socket: &TcpSocket, _: SocketAddr) -> io::Result<()> {
        socket.set_reuseaddr(true)
    }

    /// Returns the number of open descriptors, if the system reports it.
    pub fn open_files() -> Option<u64> {
        // Recent Linux kernels report the count as the directory's size. Elsewhere, count the
        // entries of `/dev/fd`, which is slower.
        match fs::metadata("/proc/self/fd").map(|metadata| metadata.len()) {
            Ok(0) | Err(_) => Some(fs::read_dir("/dev/fd").ok()?.count() as u64),
            Ok(count) => Some(count),
        }
    }

    /// Raises the soft limit towards `needed`, and returns the resulting limit.
    pub fn raise_open_file_limit(needed: u64) -> u64 {
        let limit = getrlimit(Resource::Nofile);
        let current = limit.current.unwrap_or(u64::MAX);
        let target = needed.min(limit.maximum.unwrap_or(u64::MAX));

        for candidate in [target, target.min(OPEN_MAX)] {
            let raised = Rlimit {
                current: Some(candidate),
                ..limit
            };
            if candidate > current && setrlimit(Resource::Nofile, raised).is_ok() {
                return candidate;
            }
        }
        current
    }

    /// Returns the file's mode if every local user can read or write it.
    pub(crate) fn mode_if_world_accessible(path: &Path) -> Option<u32> {
        let mode = path.metadata().ok()?.permissions().mode() & 0o7777;
        (mode & 0o006 != 0).then_some(mode)
    }

    /// Fails if this process may not write to a file or directory.
    pub(crate) fn check_writable(path: &Path) -> io::Result<()> {
        Ok(rustix::fs::access(path, rustix::fs::Access::WRITE_OK)?)
    }

    /// Creates a directory and its missing parents, which only this user can access.
    pub(crate) fn create_private_directory(path: &Path) -> io::Result<()> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
    }

    /// Fsyncs a directory, so that new and renamed entries survive power loss.
    pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
        File::open(path)?.sync_all()
    }

    /// Returns the time since the machine booted.
    pub(crate) fn uptime() -> std::time::Duration {
        std::time::Duration::from_micros(crate::sys::clock::now())
    }
}

#[cfg(windows)]
mod imp {
    use socket2::SockRef;
    use std::fs::File;
    use std::io;
    use std::net::SocketAddr;
    use std::os::windows::fs::OpenOptionsExt;
    use std::path::Path;
    use tokio::net::TcpSocket;

    /// Required to open a directory.
    const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;

    /// Makes `[::]` accept IPv4 too, as on Unix. `SO_REUSEADDR` stays off, because on Windows it
    /// would let two servers bind the same port.
    pub(crate) fn configure_listener(socket: &TcpSocket, address: SocketAddr) -> io::Result<()> {
        if address.is_ipv6() {
            SockRef::from(socket).set_only_v6(false)?;
        }
        Ok(())
    }

    /// Windows has no file descriptors.
    pub fn open_files() -> Option<u64> {
        None
    }

    /// Windows has no configurable limit.
    pub fn raise_open_file_limit(needed: u64) -> u64 {
        needed
    }

    /// Access control lists are not checked.
    pub(crate) fn mode_if_world_accessible(_: &Path) -> Option<u32> {
        None
    }

    /// Access control lists are not checked.
    pub(crate) fn check_writable(_: &Path) -> io::Result<()> {
        Ok(())
    }

    /// The directory inherits its parent's access control list.
    pub(crate) fn create_private_directory(path: &Path) -> io::Result<()> {
        std::fs::create_dir_all(path)
    }

    pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
        File::options()
            .write(true)
            .custom_flags(FILE_FLAG_BACKUP_SEMANTICS)
            .open(path)?
            .sync_all()
    }

    /// Returns the time since the machine booted.
    pub(crate) fn uptime() -> std::time::Duration {
        // SAFETY: `GetTickCount64` has no preconditions.
        let millis = unsafe { windows_sys::Win32::System::SystemInformation::GetTickCount64() };
        std::time::Duration::from_millis(millis)
    }
}
