use super::*;
use crate::record::{Grant, Owner};
use fairlock_protocol::NameRef;
use tombstones::Tombstones;

const PEER: NodeId = NodeId(1);

fn reconciler(host: &mut Host) -> Reconciler {
    let mut reconciler = Reconciler::new([PEER, NodeId(2)].into_iter());
    reconciler.promote(&host.cx());
    reconciler
}

fn export(reconciler: &mut Reconciler, host: &mut Host, paused: bool) -> Vec<MergeItem> {
    reconciler.demote(host.now);
    reconciler.export(&host.cx(), PEER, paused)
}

fn grant(name: &str) -> Grant {
    let mut host = Host::active(0, 1);
    host.acquire(name);
    host.engine.table().grants(host.now).next().unwrap()
}

#[test]
fn merge_is_union_minus_releases() {
    let (mut winner, mut loser) = (Host::active(0, 1), Host::active(0, 1));
    let [a, b] = ["a", "b"].map(|name| {
        loser.acquire(name);
        winner.acquire(name)
    });
    loser.engine.demote();
    loser.promote(2);
    let (mut ours, mut theirs) = (reconciler(&mut winner), reconciler(&mut loser));
    ours.append(&winner.release("a", a));
    theirs.append(&loser.release("b", b));
    let both = [winner.acquire("c"), loser.acquire("c")];
    let items = export(&mut theirs, &mut loser, false);
    for _ in 0..2 {
        ours.import(&mut winner.cx(), items.clone());
        ours.apply_deferred(&mut winner.cx());
        assert_eq!(winner.tokens(), both);
    }
}

#[test]
fn releases_are_kept_while_a_peer_may_have_the_grant() {
    let mut host = Host::active(0, 1);
    let mut reconciler = reconciler(&mut host);
    let (sent, unsent) = (host.acquire("sent"), host.acquire("unsent"));
    reconciler.sent(PEER, Some(sent));
    reconciler.append(&host.release("sent", sent));
    reconciler.append(&host.release("unsent", unsent));
    reconciler.acknowledge(NodeId(2), host.log.last());
    let items = export(&mut reconciler, &mut host, false);
    assert!(matches!(&items[..], [MergeItem::Release(release)] if release.token == sent));
    reconciler.acknowledge(PEER, host.log.last());
    assert_eq!(export(&mut reconciler, &mut host, false), []);
}

#[test]
fn paused_node_sends_what_the_winner_lacks() {
    let mut host = Host::active(0, 1);
    let mut reconciler = reconciler(&mut host);
    host.acquire("replicated");
    reconciler.acknowledge(PEER, host.log.last());
    let missed = host.acquire("missed");
    reconciler.acknowledge(NodeId(2), host.log.last());
    let items = export(&mut reconciler, &mut host, true);
    assert!(matches!(&items[..], [MergeItem::Grant(grant)] if grant.token == missed));
    reconciler.observe_incarnation(PEER, 7);
    assert_eq!(export(&mut reconciler, &mut host, true).len(), 2);
}

#[test]
fn remembered_release_needs_key_and_permission() {
    let user = |id| std::num::NonZeroU64::new(id).map(UserId);
    let grant = Grant {
        owner: Owner::new(None, user(1), NameRef::NONE, "client:1").into(),
        ..grant("k")
    };
    for (name, only_user, released) in [
        ("k", None, true),
        ("k", user(1), true),
        ("k", user(2), false),
        ("other", None, false),
    ] {
        for replicated in [false, true] {
            let mut host = Host::active(0, 2);
            let mut reconciler = reconciler(&mut host);
            reconciler.remember(
                host.now,
                ReleaseTombstone {
                    token: grant.token,
                    key: key(name),
                    only_user,
                },
            );
            if replicated {
                host.engine.merge_grant(host.now, &grant);
                reconciler.promote(&host.cx());
            } else {
                reconciler.import(&mut host.cx(), vec![MergeItem::Grant(grant.clone())]);
            }
            reconciler.apply_deferred(&mut host.cx());
            assert_eq!(host.tokens().is_empty(), released, "{name} {only_user:?}");
        }
    }
}

#[test]
fn tombstones_are_bounded_and_expire() {
    let mut set = Tombstones::default();
    for token in (1..).filter_map(Token::new).take(tombstones::CAPACITY + 1) {
        set.insert(
            Time(0),
            ReleaseTombstone {
                token,
                key: key("k"),
                only_user: None,
            },
        );
    }
    assert_eq!(set.iter(Time(599_999_999)).next().unwrap().token.get(), 2);
    assert_eq!(set.iter(Time(600_000_000)).count(), 0);
}

#[test]
fn merge_is_resent_until_acknowledged() {
    let mut merge = Merge::new(Time(0), vec![MergeItem::Grant(grant("k")); 600]);
    let offsets = |merge: &mut Merge, seconds: u64| -> Vec<usize> {
        let mut outbox = Outbox::default();
        merge.send(Time(seconds * 1_000_000), &mut outbox);
        let offset = |frame| {
            let Frame::Merge { offset, items, .. } = frame else {
                panic!("{frame:?}")
            };
            let remaining = Millis(LEASE.0 - seconds * 1000);
            assert!(matches!(&items[0], MergeItem::Grant(grant) if grant.remaining == remaining));
            offset
        };
        drain(&mut outbox).into_iter().map(offset).collect()
    };
    assert_eq!(offsets(&mut merge, 0), [0, 256, 512]);
    merge.acknowledge(Time(0), 0, 0);
    merge.acknowledge(Time(0), 0, 512);
    assert!(offsets(&mut merge, 0).is_empty());
    assert_eq!(offsets(&mut merge, 1), [256, 512]);
    merge.acknowledge(Time(0), 0, 256);
    merge.acknowledge(Time(0), 0, 512);
    assert!(merge.is_acknowledged());
    merge.restart();
    merge.acknowledge(Time(0), 0, 0);
    assert_eq!(offsets(&mut merge, 2), [0, 256, 512]);
}

#[test]
fn largest_merge_frame_fits() {
    use fairlock_protocol::limits::{ADDRESS_BYTES, KEY_BYTES, NAME_BYTES};
    let name = "%20".repeat(NAME_BYTES);
    let owner = Owner::new(
        None,
        None,
        NameRef::parse(name.as_bytes()).unwrap(),
        &"a".repeat(ADDRESS_BYTES),
    );
    let grant = Grant {
        owner: owner.into(),
        ..grant(&" ".repeat(KEY_BYTES))
    };
    let mut outbox = Outbox::default();
    Merge::new(Time(0), vec![MergeItem::Grant(grant); 1000]).send(Time(0), &mut outbox);
    assert!(
        Frame::decode(&mut outbox.take().unwrap().into(), MAX_CONTROL_FRAME)
            .unwrap()
            .is_some()
    );
}
