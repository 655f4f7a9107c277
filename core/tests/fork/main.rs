//! Every test that forks. They run one at a time, because a child would inherit the sockets of
//! another test, and hang if one of that test's threads was starting or ending.
#![cfg(unix)]
#![allow(clippy::unwrap_used, unsafe_code)]

mod blocked;
mod chdir;
mod client;
mod events;
mod permissions;
mod signals;
mod spans;
#[path = "../client/support.rs"]
mod support;
mod thread_limit;
mod tls;

/// Configures the test harness before `main`. A mutex would not do, because the harness would still
/// start and end the threads of other tests.
#[used]
#[cfg_attr(
    target_vendor = "apple",
    unsafe(link_section = "__DATA,__mod_init_func")
)]
#[cfg_attr(not(target_vendor = "apple"), unsafe(link_section = ".init_array"))]
static CONFIGURE_HARNESS: extern "C" fn() = {
    extern "C" fn configure() {
        // SAFETY: no other thread exists yet.
        unsafe {
            std::env::set_var("RUST_TEST_THREADS", "1");
            // The captured panic message of a child would be lost with its memory.
            std::env::set_var("RUST_TEST_NOCAPTURE", "1");
        }
    }
    configure
};
