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
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(child));
        let code = if result.is_ok() { 0 } else { 1 };
        // The child must not return to the test harness, or run its parent's destructors.
        // SAFETY: `_exit` has no preconditions.
        unsafe { libc::_exit(code) };
    }

    assert_exits_cleanly(process);
}

/// Waits for a child process, and asserts that its exit code is 0.
pub fn assert_exits_cleanly(process: libc::pid_t) {
    let Ok(status) = retry(TIMEOUT, || try_wait(process).ok_or(())) else {
        // SAFETY: `kill` takes no pointers.
        unsafe { libc::kill(process, libc::SIGKILL) };
        panic!("the child has not exited within {TIMEOUT:?}");
    };
    assert_eq!(status, 0, "child failed");
}

/// Reaps a child and returns its wait status, if it has exited.
fn try_wait(process: libc::pid_t) -> Option<libc::c_int> {
    let mut status = 0;
    // SAFETY: `status` is valid for writes during the call.
    let reaped = unsafe { libc::waitpid(process, &raw mut status, libc::WNOHANG) };
    (reaped == process).then_some(status)
}
