//! Records that a standby must not trust.

use crate::fixture::*;

#[test]
fn inconsistent_records_are_rejected() {
    let (mut node, [a, b]) = setup();
    node.hold(a, "k");
    node.queue(b, "k", tag(1, 0));
    let mut standby = node.standby();

    // The standby knows neither this token nor this owner.
    let Grant {
        token,
        owner,
        lease,
        ..
    } = foreign(3, "k", 1);
    let k = || key("k").to_key();
    // Waiter IDs count from 1, so this is the waiter of `b`.
    let waiter = WaiterId(1);

    // The holder and the waiter must not be added twice.
    let mut records = node.contents();
    records.retain(|record| matches!(record, Record::Granted(_) | Record::Enqueued(_)));
    records.extend([
        // The table already has another seed.
        Record::Seeded { seed: 99 },
        // These three name the unknown token.
        Record::Released { key: k(), token },
        Record::Expired {
            key: key("other").to_key(),
            token,
        },
        Record::Renewed {
            key: k(),
            token,
            lease,
            remaining: lease,
        },
        // The waiter exists, but the key is still held.
        Record::WaiterGranted {
            key: k(),
            waiter,
            token,
        },
        // There is no second waiter, and no deduplication entry.
        Record::Dequeued {
            key: k(),
            waiter: WaiterId(waiter.0 + 1),
        },
        Record::DedupRemoved {
            request: owner.request_id(tag(1, 0)).unwrap(),
        },
        // The waiter belongs to another client.
        Record::WaiterRetried {
            key: k(),
            waiter,
            owner,
            attempt: 1,
            lease,
        },
    ]);

    for record in records {
        let mut payload = Vec::new();
        record.encode(&mut payload);
        let result = standby.engine.apply(node.now, &payload);
        assert_eq!(result, Err(RecordError::Inconsistent), "{record:?}");
        assert_eq!(standby.contents(), node.contents());
        standby.engine.check_invariants();
    }
}

#[test]
fn fields_cannot_inject_lines() {
    let name = NameRef::parse(b"n").unwrap();
    let owner = Owner::new(None, None, name, "far:1").into();
    let record = Record::Granted(Grant {
        owner,
        ..foreign(1, "k", 1)
    });
    let mut payload = Vec::new();
    record.encode(&mut payload);

    // Decodes the record after replacing the first occurrence of `byte` with a newline.
    let with_newline = |byte| {
        let mut damaged = payload.clone();
        let at = payload.iter().position(|&other| other == byte).unwrap();
        damaged[at] = b'\n';
        decode(&damaged).next().unwrap()
    };

    // Keys and names are stored unescaped, and escaped for replies.
    let Ok(Record::Granted(in_key)) = with_newline(b'k') else {
        panic!("keys can contain any byte");
    };
    assert_eq!(*in_key.key.encoded(), *b"%0A");

    let Ok(Record::Granted(in_name)) = with_newline(b'n') else {
        panic!("names can contain any byte");
    };
    assert_eq!(in_name.owner.name().encoded(), b"%0A");

    // Addresses are never escaped, so a newline in place of the colon in "far:1" is rejected.
    assert_eq!(with_newline(b':'), Err(RecordError::Malformed));
}
