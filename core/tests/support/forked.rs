//! Runs test code in a forked child.
#![allow(unsafe_code)]
#![allow(unreachable_pub, reason = "several test programs use it")]

use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(20);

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

pub fn assert_exits_cleanly(process: libc::pid_t) {
    let start = Instant::now();
    loop {
        let mut status = 0;
        // SAFETY: a system call with valid arguments.
        let done = unsafe { libc::waitpid(process, &raw mut status, libc::WNOHANG) };
        if done == process {
            assert_eq!(status, 0, "child failed");
            return;
        }
        if start.elapsed() > TIMEOUT {
            // SAFETY: a system call with valid arguments.
            unsafe { libc::kill(process, libc::SIGKILL) };
            panic!("the child hangs");
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}
