//! TLS connections across `fork`.

use crate::support::Fixture;
use fairlock::__internal::Block;
use fairlock_test_support::{TIMEOUT, forked};

#[test]
fn parent_and_child_keep_working() {
    let fixture = Fixture::new();
    let server = fixture.server();
    let client = fixture.client(&server);
    let lock = client.acquire("parents").block().unwrap();
    for round in 0..10 {
        forked(|| {
            let own = client.acquire(format!("childs {round}")).wait(TIMEOUT);
            let own = own.block().unwrap();
            let parents = client.try_acquire("parents").block();
            assert!(parents.unwrap().is_none());
            assert_eq!(own.release().block(), Ok(true));
        });
        let mine = client.acquire("between").wait(TIMEOUT).block();
        assert_eq!(mine.unwrap().release().block(), Ok(true));
    }
    assert_eq!(lock.release().block(), Ok(true));
}
