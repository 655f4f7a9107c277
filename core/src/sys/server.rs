//! Socket options, resource limits and file modes for the server, which runs only on Unix.

use rustix::net::sockopt;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use tokio::net::TcpStream;

/// Disables Nagle's algorithm and enables the detection of dead hosts.
///
/// The calls fail only on a broken connection, which the next read reports.
pub(crate) fn configure_socket(socket: &TcpStream) {
    let _ = socket.set_nodelay(true);
    let _ = sockopt::set_socket_keepalive(socket, true);
    #[cfg(target_os = "linux")]
    {
        use std::time::Duration;

        let _ = sockopt::set_tcp_keepidle(socket, Duration::from_secs(10));
        let _ = sockopt::set_tcp_keepintvl(socket, Duration::from_secs(3));
        let _ = sockopt::set_tcp_keepcnt(socket, 3);
        let _ = sockopt::set_tcp_user_timeout(socket, 10_000);
    }
}

/// Returns the number of open descriptors, or an estimate if `/proc` is unavailable.
pub(crate) fn open_files() -> u64 {
    fs::read_dir("/proc/self/fd").map_or(16, |entries| entries.count() as u64)
}

/// Raises the soft limit towards `needed`, and returns the resulting limit.
pub(crate) fn raise_open_file_limit(needed: u64) -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let current = limit.current.unwrap_or(u64::MAX);
    let target = needed.min(limit.maximum.unwrap_or(u64::MAX));
    let raised = Rlimit {
        current: Some(target),
        ..limit
    };
    if target > current && setrlimit(Resource::Nofile, raised).is_ok() {
        target
    } else {
        current
    }
}

/// Returns the file's mode if every local user can read or write it.
pub(crate) fn mode_if_world_accessible(file: &File) -> Option<u32> {
    let mode = file.metadata().ok()?.permissions().mode() & 0o7777;
    (mode & 0o006 != 0).then_some(mode)
}
