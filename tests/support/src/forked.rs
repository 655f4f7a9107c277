//! Runs test code in a forked child.
#![allow(unsafe_code)]

use crate::retry;
use std::time::Duration;

/// A child runs a whole test, so this must be much longer than its waits for single events.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Runs `child` in a forked child, and asserts that it does not panic.
pub fn forked(child: impl FnOnce()) {
    // SAFETY: glibc's allocator works in a forked child, and the rest is the code under test.
    let process = unsafe { libc::fork() };
    assert!(process >= 0, "fork failed");

    if process == 0 {
        let ended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(child));
        // SAFETY: a system call with valid arguments.
        unsafe { libc::_exit(i32::from(ended.is_err())) };
    }

    assert_exits_cleanly(process);
}

/// Waits for a child process, and asserts that its exit code is 0.
pub fn assert_exits_cleanly(process: libc::pid_t) {
    let status = retry(TIMEOUT, || {
        let mut status = 0;
        // SAFETY: a system call with valid arguments.
        let done = unsafe { libc::waitpid(process, &raw mut status, libc::WNOHANG) };
        (done == process).then_some(status).ok_or("the child hangs")
    });

    if status.is_err() {
        // SAFETY: a system call with valid arguments.
        unsafe { libc::kill(process, libc::SIGKILL) };
    }

    assert_eq!(status, Ok(0), "child failed");
}
