//! The blocking client's lock sets, token operations and elections.

use crate::support::{client, server};
use fairlock::KeyState;
use fairlock::blocking::Client;
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);

#[test]
fn acquires_all_keys_or_none() {
    let server = server();
    let client = Client::from(client(&server));

    // The two sets overlap in `c`.
    let set = client.acquire_all(["b", "c"]).unwrap();
    assert!(client.try_acquire_all(["a", "c"]).unwrap().is_none());
    assert_eq!(set.release(), Ok(true));

    // This succeeds only if the failed attempt has not kept `a`.
    let _set = client.try_acquire_all(["a", "c"]).unwrap().unwrap();
    let locked = ["a", "b", "c"].map(|key| client.locked(key).unwrap());
    assert_eq!(locked, [true, false, true]);
}

#[test]
fn another_client_uses_a_lock_by_its_token() {
    let server = server();
    let owner = Client::from(client(&server));
    let other = Client::from(client(&server));

    let token = owner.acquire("k").unwrap().detach();
    assert_eq!(other.renew("k", token, HOUR), Ok(true));

    let attached = other.attach("k", token).unwrap();
    attached.renew_for(HOUR).unwrap();
    // Half an hour is far more than the default lease of 30 s, which the attach has used.
    assert!(attached.remaining() > HOUR / 2);

    assert_eq!(owner.release("k", attached.token()), Ok(true));
    assert_eq!(owner.renew("k", attached.token(), HOUR), Ok(false));
    assert_eq!(other.inspect("k"), Ok(KeyState::Free { waiters: 0 }));
}

#[test]
fn leadership_ends_by_resignation_or_by_force() {
    let server = server();
    let client = Client::from(client(&server));
    let election = client.election("k");

    let first = election.campaign("first").unwrap();
    assert_eq!(election.leader().unwrap().unwrap().token, first.token());

    assert_eq!(first.resign(), Ok(true));
    assert!(election.leader().unwrap().is_none());

    let _second = election.campaign("second").unwrap();
    assert_eq!(client.force_release("k"), Ok(true));
    assert!(election.leader().unwrap().is_none());
}
