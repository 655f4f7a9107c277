//! Library threads must not receive the application's signals.

use crate::support::{client, server};
use fairlock_test_support::forked;
use std::mem::MaybeUninit;

/// Kills the process if any other thread accepts `signal`.
fn raise_and_sigwait(signal: libc::c_int) -> libc::c_int {
    let mut set = MaybeUninit::uninit();
    let mut got = 0;
    // SAFETY: the set is initialized before use.
    unsafe {
        libc::sigemptyset(set.as_mut_ptr());
        libc::sigaddset(set.as_mut_ptr(), signal);
        libc::pthread_sigmask(libc::SIG_BLOCK, set.as_ptr(), std::ptr::null_mut());
        libc::kill(libc::getpid(), signal);
        libc::sigwait(set.as_ptr(), &raw mut got);
    }
    got
}

#[test]
fn client_threads_block_signals() {
    let server = server();
    forked(|| {
        let _client = client(&server);
        assert_eq!(raise_and_sigwait(libc::SIGTERM), libc::SIGTERM);
    });
}

#[test]
fn server_threads_block_signals() {
    forked(|| {
        let _server = server();
        assert_eq!(raise_and_sigwait(libc::SIGTERM), libc::SIGTERM);
    });
}
