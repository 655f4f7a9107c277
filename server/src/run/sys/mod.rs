//! [`Group`] controls the command and its descendants. Its methods are documented for Unix.

#![allow(unsafe_code)]

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
pub(super) use unix::Group;
#[cfg(unix)]
pub(crate) use unix::watchdog::watch;
#[cfg(windows)]
pub(super) use windows::Group;
