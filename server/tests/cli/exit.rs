//! The exit codes that `docs/cli.md` documents.

use rustix::process::Signal;

pub(crate) const FAILED: i32 = 1;
pub(crate) const USAGE: i32 = 64;
pub(crate) const UNREACHABLE: i32 = 69;
pub(crate) const LOST: i32 = 74;
pub(crate) const NOT_ACQUIRED: i32 = 75;
pub(crate) const REFUSED: i32 = 77;
pub(crate) const NOT_EXECUTABLE: i32 = 126;
pub(crate) const NOT_FOUND: i32 = 127;

/// The code of a process that exits because of `signal`, following the convention of shells.
pub(crate) fn because_of(signal: Signal) -> i32 {
    128 + signal.as_raw()
}

/// The code that an `Outcome` has if `signal` killed the process.
pub(crate) fn killed_by(signal: Signal) -> i32 {
    -signal.as_raw()
}
