//! The public API against an in-process server.

mod cancellation;
mod errors;
mod locking;
mod loss;

use fairlock::__internal::Block;
use fairlock::{Client, KeyState};
use fairlock_test_support::TIMEOUT;
use std::sync::mpsc;

fn waiters(client: &Client, key: &str) -> u64 {
    client.waiters(key, 1).block().unwrap().count
}

fn is_free(client: &Client, key: &str) -> bool {
    client.inspect(key).block().unwrap() == KeyState::Free { waiters: 0 }
}

fn assert_finishes(what: &str, run: impl FnOnce() + Send + 'static) {
    let (ended, end) = mpsc::channel();
    std::thread::spawn(move || {
        run();
        let _ = ended.send(());
    });
    assert_eq!(end.recv_timeout(TIMEOUT), Ok(()), "{what}");
}
