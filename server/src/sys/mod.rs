//! Platform-specific code. Process control is in `run::sys`.

#![allow(unsafe_code)]

pub(crate) mod memory;
#[cfg(all(unix, feature = "raft"))]
pub(crate) mod owner;
pub(crate) mod signal;
pub(crate) mod stats;
pub(crate) mod terminal;

use std::io;

/// Sends a state change to systemd, as `sd_notify(3)` does, if `NOTIFY_SOCKET` is set.
#[cfg(target_os = "linux")]
pub(crate) fn notify_systemd(state: &str) -> io::Result<()> {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::{SocketAddr, UnixDatagram};

    let Some(path) = std::env::var_os("NOTIFY_SOCKET") else {
        return Ok(());
    };

    let address = match path.as_encoded_bytes() {
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(&path)?,
    };
    UnixDatagram::unbound()?.send_to_addr(format!("{state}\n").as_bytes(), &address)?;
    Ok(())
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn notify_systemd(_: &str) -> io::Result<()> {
    Ok(())
}

/// Converts the result of a Win32 function that returns zero on failure.
#[cfg(windows)]
pub(crate) fn win32_result(result: i32) -> io::Result<()> {
    match result {
        0 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}
