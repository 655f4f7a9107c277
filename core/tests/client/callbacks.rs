//! Callbacks that submit further calls or panic.

use crate::support::{client, server};
use fairlock::__internal::Block;
use fairlock::{Client, ErrorKind};
use fairlock_test_support::TIMEOUT;
use std::cell::Cell;
use std::sync::mpsc::{Sender, channel};

const SMALL_STACK_BYTES: usize = 256 * 1024;

/// Enough to overflow the small stack if each retry nested in the previous one.
const ATTEMPTS: u32 = 20_000;

thread_local! {
    /// Whether this thread is running a callback of `request`.
    static INSIDE: Cell<bool> = const { Cell::new(false) };
}

/// Acquires `key`, and retries from the callback. Sends the last attempt's error to `done`.
fn request(client: Client, key: &'static str, attempts: u32, done: Sender<ErrorKind>) {
    let again = client.clone();
    let _cancel = client.acquire(key).submit(move |result| {
        assert!(!INSIDE.get(), "inside another callback");
        INSIDE.set(true);

        let error = result.unwrap_err();
        if attempts > 1 {
            request(again, key, attempts - 1, done);
        } else {
            done.send(error.kind().clone()).unwrap();
        }

        INSIDE.set(false);
    });
}

fn retry_on_small_stack(client: &Client, key: &'static str) -> ErrorKind {
    let client = client.clone();
    let (done, last_error) = channel();
    std::thread::Builder::new()
        .stack_size(SMALL_STACK_BYTES)
        .spawn(move || request(client, key, ATTEMPTS, done))
        .unwrap()
        .join()
        .unwrap();
    last_error.recv_timeout(TIMEOUT).unwrap()
}

#[test]
fn retrying_callback_does_not_recurse() {
    let server = server();
    let client = client(&server);

    // An empty key and a closed client both fail without a round trip, so a naive client would run
    // the callback inside `submit`.
    assert_eq!(
        retry_on_small_stack(&client, ""),
        ErrorKind::InvalidArgument
    );

    client.close().block().unwrap();
    assert_eq!(retry_on_small_stack(&client, "k"), ErrorKind::Closed);
}

#[test]
fn panicking_callback_is_contained() {
    const LATER_CALLS: u32 = 3;

    let server = server();
    let client = client(&server);
    client.acquire("k").submit(|_| panic!("intentional panic"));

    // The panic has released the lock, and later callbacks still run.
    for _ in 0..LATER_CALLS {
        let (tx, rx) = channel();
        client
            .acquire("k")
            .submit(move |lock| tx.send(lock).unwrap());
        assert!(rx.recv_timeout(TIMEOUT).unwrap().is_ok());
    }
}
