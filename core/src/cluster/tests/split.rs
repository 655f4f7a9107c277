//! Two members that are active at once and meet, step by step: what the one gives to the other.

use super::member_world::{HOP, LEASE, SECOND, client_id, key};
use crate::cluster::*;
use crate::engine::{Answer, ConnectionId, Effect, Engine, EngineSettings, Time, UserId};
use crate::protocol::{NameRef, Tag, Token, Wait};

struct Side {
    member: Member,
    engine: Engine,
    connection: ConnectionId,
    /// Terms that are being written.
    terms: Vec<u32>,
    effects: Vec<Effect>,
}

struct Pair {
    now: u64,
    sides: [Side; 2],
    linked: bool,
    disks_work: bool,
}

fn side(index: u8, now: Now) -> Side {
    let members = Members::new(["a:1", "b:1"], ["a:1", "b:1"][usize::from(index)]);
    let members = members.expect("a list");
    let mut engine = Engine::new(EngineSettings::default(), u64::from(index));
    let connection = engine.connect("c:1");
    engine.hello(
        connection,
        Some(client_id(usize::from(index))),
        NameRef::NONE,
    );
    let beginning = Beginning {
        incarnation: now.time.0 + u64::from(index),
        disk_term: 0,
        copy: Copy::default(),
    };
    let settings = MemberSettings::default();
    Side {
        member: Member::new(now, members, settings, beginning, &mut engine),
        engine,
        connection,
        terms: Vec::new(),
        effects: Vec::new(),
    }
}

impl Pair {
    /// Two nodes that are linked; the first one serves and the other has a copy.
    fn new() -> Pair {
        let now = SECOND;
        let at = Now {
            time: Time(now),
            wall: 1,
        };
        let mut pair = Pair {
            now,
            sides: [side(0, at), side(1, at)],
            linked: false,
            disks_work: true,
        };
        pair.link();
        pair.run(SECOND);
        assert_eq!(pair.stances(), [Stance::Serve, Stance::Redirect(Slot(0))]);
        pair
    }

    fn at(&self) -> Now {
        Now {
            time: Time(self.now),
            wall: 1,
        }
    }

    fn stances(&self) -> [Stance; 2] {
        [0, 1].map(|index: usize| self.sides[index].member.stance())
    }

    fn give(&mut self, index: usize, event: Event) {
        let now = self.at();
        let side = &mut self.sides[index];
        side.member.handle(now, event, &mut side.engine);
        self.settle();
    }

    fn link(&mut self) {
        self.linked = true;
        for index in [0, 1] {
            let peer = Slot(1 - index as u8);
            self.give(index, Event::Connected { peer });
        }
    }

    fn cut(&mut self) {
        self.linked = false;
        for index in [0, 1] {
            let peer = Slot(1 - index as u8);
            self.give(index, Event::Lost { peer });
        }
    }

    fn run(&mut self, micros: u64) {
        let end = self.now + micros;
        while self.now < end {
            self.now += HOP;
            for index in [0, 1] {
                self.give(index, Event::Tick);
                let side = &mut self.sides[index];
                if side.member.stance() == Stance::Serve {
                    side.engine.expire(Time(self.now), usize::MAX);
                }
            }
        }
    }

    /// Carries frames and outputs until there are no more.
    fn settle(&mut self) {
        let now = self.at();
        loop {
            let mut quiet = true;
            for index in [0, 1] {
                let side = &mut self.sides[index];
                side.member.replicate(now, &mut side.engine);
                side.effects
                    .extend(std::iter::from_fn(|| side.engine.poll_effect()));
                while let Some(output) = side.member.poll_output() {
                    if let Output::WriteTerm { term } = output {
                        side.terms.push(term);
                    }
                }
                if self.disks_work && !side.terms.is_empty() {
                    quiet = false;
                    for term in std::mem::take(&mut side.terms) {
                        let event = Event::TermWritten { term };
                        side.member.handle(now, event, &mut side.engine);
                    }
                }
                let mut bytes = Vec::new();
                side.member.take_frames(Slot(1 - index as u8), &mut bytes);
                let mut rest = &bytes[..];
                let other = &mut self.sides[1 - index];
                while self.linked
                    && let Ok(Unit::Whole { body, used }) = split_frame(rest)
                {
                    quiet = false;
                    let from = Slot(index as u8);
                    let taken = other
                        .member
                        .handle_frame(now, from, body, &mut other.engine);
                    taken.expect("our own frames");
                    rest = &rest[used..];
                }
            }
            if quiet {
                return;
            }
        }
    }

    fn acquire(&mut self, index: usize, number: u64) -> Option<Token> {
        let side = &mut self.sides[index];
        let tag = Some(Tag::first(number));
        let (at, key) = (Time(self.now), key(0));
        let key = key.as_ref();
        let answer = side
            .engine
            .acquire(at, side.connection, key, LEASE, Wait::Forever, tag);
        self.settle();
        match answer {
            Answer::Granted(grant) => Some(grant.token),
            Answer::Queued => None,
            other => panic!("{other:?}"),
        }
    }

    fn release(&mut self, index: usize, token: Token) {
        let at = Time(self.now);
        let engine = &mut self.sides[index].engine;
        assert!(engine.release(at, key(0).as_ref(), token));
        self.settle();
    }

    fn held(&self, index: usize) -> usize {
        self.sides[index].engine.grants().count()
    }

    /// Both sides serve, because they do not hear each other.
    fn split(&mut self) {
        self.cut();
        self.run(2 * SECOND);
        assert_eq!(self.stances(), [Stance::Serve, Stance::Serve]);
    }
}

#[test]
fn what_was_released_on_one_side_of_a_split_ends_on_the_other_although_nobody_copied() {
    let mut pair = Pair::new();
    let token = pair.acquire(0, 1).expect("it is free");
    pair.split();
    pair.release(1, token);
    assert_eq!((pair.held(0), pair.held(1)), (1, 0));
    pair.link();
    pair.run(SECOND);
    assert_eq!(pair.stances(), [Stance::Serve, Stance::Redirect(Slot(0))]);
    assert_eq!((pair.held(0), pair.held(1)), (0, 0));
}

/// Goal: the token that the next in a queue gets after a split is above all of both sides. Method: the
/// disk of the node that stays active does not write while it is told what was released.
#[test]
fn after_a_split_nobody_is_granted_anything_below_the_tokens_of_the_other_side() {
    let mut pair = Pair::new();
    let first = pair.acquire(0, 1).expect("it is free");
    assert_eq!(pair.acquire(0, 2), None);
    pair.split();
    pair.release(1, first);
    // The waiting request is known there too, but nobody sends it again.
    pair.run(3 * SECOND);
    let other = pair.acquire(1, 3).expect("it is free");
    pair.release(1, other);
    pair.sides[0].effects.clear();
    pair.disks_work = false;
    pair.link();
    assert_eq!(pair.stances(), [Stance::Freeze, Stance::Redirect(Slot(0))]);
    assert_eq!(pair.sides[0].effects, []);
    pair.disks_work = true;
    pair.run(SECOND);
    let granted = pair.sides[0]
        .effects
        .iter()
        .find_map(|effect| match effect {
            Effect::Granted { grant, .. } => Some(grant.token),
            _ => None,
        });
    let granted = granted.expect("its turn has come");
    assert!(granted > other, "{granted:?} after {other:?}");
}

#[test]
fn a_grant_made_while_nobody_copied_outlives_a_sleep_of_its_node() {
    let mut pair = Pair::new();
    pair.cut();
    pair.give(0, Event::Refused { peer: Slot(1) });
    let token = pair.acquire(0, 1).expect("it is free");
    // The first one sleeps, and the second one is a new process that finds nobody.
    let at = pair.at();
    pair.sides[1] = side(1, at);
    for _ in 0..4 {
        pair.now += SECOND;
        pair.give(1, Event::Tick);
    }
    assert_eq!(pair.sides[1].member.stance(), Stance::Serve);
    pair.give(0, Event::Woke);
    pair.link();
    let held: Vec<bool> = [0, 1]
        .map(|index: usize| {
            let grant = pair.sides[index].engine.grant_of(key(0).as_ref(), token);
            grant.is_some()
        })
        .to_vec();
    assert!(held[1], "{held:?} {:?}", pair.stances());
}

/// Goal: a release that names another key than the token holds frees nothing, now or later; who sends it may have no right to the
/// key that is held. Method: the token by which `key-0` is held at one node is given back for `key-3` at the other.
#[test]
fn a_release_for_another_key_frees_nobodys_lock_after_a_split() {
    let mut pair = Pair::new();
    let token = pair.acquire(0, 1).expect("it is free");
    pair.split();
    let (at, other) = (Time(pair.now), key(3));
    let side = &mut pair.sides[1];
    assert!(!side.engine.release(at, other.as_ref(), token));
    side.member.stale_release(at, other.as_ref(), token, None);
    pair.link();
    pair.run(SECOND);
    assert_eq!(pair.stances(), [Stance::Serve, Stance::Redirect(Slot(0))]);
    assert_eq!(pair.held(0), 1, "nobody has released key-0");
}

/// Goal: an active node that cannot write the term that it needs, and so may grant nothing, goes on asking its standby to take over.
/// Method: the disk of the first is full, and that of the second takes two seconds once.
#[test]
fn an_active_node_with_a_full_disk_asks_again_after_a_handoff_that_failed() {
    let mut pair = Pair::new();
    pair.run(SECOND);
    pair.disks_work = false;
    pair.give(0, Event::TermSeen { term: 1000 });
    let mut served = false;
    for step in 0..6000 {
        for term in std::mem::take(&mut pair.sides[0].terms) {
            pair.give(0, Event::TermFailed { term });
        }
        if step >= 200 {
            for term in std::mem::take(&mut pair.sides[1].terms) {
                pair.give(1, Event::TermWritten { term });
            }
        }
        pair.run(10_000);
        served |= pair.stances().contains(&Stance::Serve);
    }
    assert!(served, "{:?}", pair.stances());
}

/// Goal: what clients say of terms holds up the active node no more than now and then, whomever they tell, and is heeded all the same.
/// Method: ten times a second the standby is told a term above the one before; how much of ten seconds does the active node serve?
#[test]
fn what_clients_tell_a_standby_does_not_hold_up_the_active_node() {
    let mut pair = Pair::new();
    let (mut served, mut all, mut term) = (0, 0, 0);
    for step in 0..100 {
        term = 1000 + 10 * step;
        pair.give(1, Event::TermNamed { term });
        for _ in 0..500 {
            pair.run(HOP);
            all += 1;
            served += u32::from(pair.stances()[0] == Stance::Serve);
        }
    }
    assert!(served * 100 > all * 90, "it served {served} of {all} steps");
    pair.run(SECOND);
    let token = pair.acquire(0, 1).expect("it is free");
    assert!(token.get() >> 32 > u64::from(term), "{token:?}");
}

#[test]
fn who_takes_over_grants_above_what_its_clients_have_named() {
    let mut pair = Pair::new();
    pair.disks_work = false;
    pair.give(1, Event::TermNamed { term: 1000 });
    pair.cut();
    pair.disks_work = true;
    pair.give(1, Event::TermNamed { term: 2000 });
    pair.give(1, Event::Refused { peer: Slot(0) });
    pair.run(SECOND);
    let token = pair.acquire(1, 1).expect("it is free");
    assert!(token.get() >> 32 > 2000, "{token:?}");
}

#[test]
fn merge_checks_owner_of_remembered_release() {
    let [owner, other] = [1, 2].map(|id| UserId(std::num::NonZeroU64::new(id).expect("nonzero")));
    for granting in [0, 1] {
        for (only_user, survives) in [(Some(other), true), (Some(owner), false), (None, false)] {
            let mut pair = Pair::new();
            pair.split();
            let side = &mut pair.sides[granting];
            side.engine.set_user(side.connection, owner);
            let token = pair.acquire(granting, 1).expect("free key");
            let releasing = &mut pair.sides[1 - granting].member;
            releasing.stale_release(Time(pair.now), key(0).as_ref(), token, only_user);
            pair.link();
            pair.run(SECOND);
            let merged = pair.sides[0].engine.grant_owner(key(0).as_ref(), token);
            assert_eq!(
                merged.map(|owner| owner.user),
                survives.then_some(Some(owner)),
                "granted by node {granting}, released by {only_user:?}"
            );
        }
    }
}
