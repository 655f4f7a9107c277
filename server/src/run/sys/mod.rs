//! [`ProcessTree`] controls the command and its descendants, and [`Watchdog`] starts the
//! [watchdog](super::watchdog) that owns it. Their methods are documented for Unix.

#![allow(unsafe_code)]

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
pub(crate) use unix::watchdog_main;
#[cfg(unix)]
pub(super) use unix::{FORWARDED_SIGNALS, Watchdog, job::ProcessTree};
#[cfg(windows)]
pub(super) use windows::{FORWARDED_SIGNALS, ProcessTree, Watchdog};

/// Returns whether Linux has failed to make this process a subreaper, as in QEMU's user mode.
pub(super) fn lacks_subreaper() -> bool {
    #[cfg(target_os = "linux")]
    return nix::sys::prctl::get_child_subreaper() != Ok(true);
    #[cfg(not(target_os = "linux"))]
    false
}
