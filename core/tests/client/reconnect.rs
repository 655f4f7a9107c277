//! Broken connections to a server that keeps running.

use crate::support::{client, server};
use fairlock::__internal::Block;
use fairlock::{Client, FollowRedirects};
use fairlock_test_support::{Proxy, TIMEOUT, eventually};
use std::time::Duration;

#[test]
fn long_wait_survives_repeated_disconnects() {
    const RETRY_FOR: Duration = Duration::from_secs(3);

    let server = server();
    let holder = client(&server);
    let held = holder.acquire("k").keep_alive().block().unwrap();

    // `Listed` keeps the waiter from bypassing the proxy once it knows the server's own address.
    let proxy = Proxy::start(server.address());
    let waiter = Client::builder()
        .servers(proxy.address().to_string())
        .follow_redirects(FollowRedirects::Listed)
        .retry_for(RETRY_FOR)
        .build()
        .unwrap();

    let (sender, result) = std::sync::mpsc::channel();
    let _call = waiter
        .acquire("k")
        .submit(move |lock| drop(sender.send(lock)));
    eventually("the waiter", || {
        holder.waiters("k", 1).block().unwrap().count == 1
    });

    // The two disconnects are a little more than `RETRY_FOR` apart. If they counted as one outage,
    // the second would fail the call.
    let closed = proxy.disconnect();
    assert!(closed > 0, "the waiter does not use the proxy");

    let early = result.recv_timeout(RETRY_FOR + RETRY_FOR / 10);
    assert!(early.is_err(), "the call has ended: {early:?}");

    let closed = proxy.disconnect();
    assert!(closed > 0, "the waiter has not reconnected");

    // The call is still waiting, and receives the lock.
    assert!(held.release().block().unwrap());
    let lock = result.recv_timeout(TIMEOUT).unwrap().unwrap();
    assert!(lock.token() > held.token());
}
