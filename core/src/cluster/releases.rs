//! Releases that another active node would have to know, and those that came before their grant.

use crate::engine::{GivenBack, Time};
use crate::protocol::{Millis, Token};
use std::collections::{BTreeSet, VecDeque};

/// How long a release of an unknown token is remembered, and how many at most.
const REMEMBERED_FOR: Millis = Millis(600_000);
const MOST_REMEMBERED: usize = 100_000;

/// How many releases of known tokens are remembered for another node that was active, while one of the list is away.
const MOST_SINCE_ACTIVE: usize = 1_000_000;

#[derive(Debug, Default)]
pub(super) struct Releases {
    /// Of grants that a node may have which this one does not tell of changes, since it is active.
    since_active: BTreeSet<Token>,
    /// The latest that standbys were told of and that not all have confirmed, by the number of the change.
    unconfirmed: VecDeque<(u64, Token)>,
    /// Of tokens that this node does not know, the oldest first.
    unknown: VecDeque<(Time, GivenBack)>,
    /// The same, to be found.
    remembered: BTreeSet<GivenBack>,
}

impl Releases {
    /// The node becomes active.
    pub(super) fn begin(&mut self) {
        self.since_active = BTreeSet::new();
        self.unconfirmed = VecDeque::new();
    }

    /// No other node has a copy that lacks anything but what is not confirmed.
    pub(super) fn all_know(&mut self) {
        self.since_active.clear();
    }

    /// The standbys are told of a release.
    pub(super) fn tell(&mut self, number: u64, token: Token) {
        if self.unconfirmed.len() == MOST_REMEMBERED {
            self.unconfirmed.pop_front();
        }
        self.unconfirmed.push_back((number, token));
    }

    /// All standbys have confirmed this number.
    pub(super) fn confirm(&mut self, number: u64) {
        let told = |(told, _): &(u64, Token)| *told <= number;
        let count = self.unconfirmed.partition_point(told);
        self.unconfirmed.drain(..count);
    }

    /// A standby is told of nothing any more, and what it was told last may not have reached it. Others
    /// may still confirm it.
    pub(super) fn lose(&mut self) {
        let unconfirmed = self.unconfirmed.iter().map(|(_, token)| *token);
        self.since_active.extend(unconfirmed);
        self.forget_surplus();
    }

    /// A grant from before was released here.
    pub(super) fn note(&mut self, token: Token) {
        self.since_active.insert(token);
        self.forget_surplus();
    }

    /// The lowest tokens are the oldest, whose leases have most likely ended elsewhere too.
    fn forget_surplus(&mut self) {
        while self.since_active.len() > MOST_SINCE_ACTIVE {
            self.since_active.pop_first();
        }
    }

    /// What another node that was active may take for held.
    pub(super) fn not_known_elsewhere(&mut self, now: Time) -> BTreeSet<GivenBack> {
        let mut all = self.remembered(now).clone();
        let unconfirmed = self.unconfirmed.iter().map(|(_, token)| token);
        let known_here = self.since_active.iter().chain(unconfirmed);
        all.extend(known_here.map(|token| GivenBack {
            token: *token,
            key: None,
            only_user: None,
        }));
        all
    }

    /// A token was released that is not known here.
    pub(super) fn remember(&mut self, now: Time, given_back: GivenBack) {
        self.forget_old(now);
        if !self.remembered.insert(given_back.clone()) {
            return;
        }
        if self.unknown.len() == MOST_REMEMBERED {
            self.forget_oldest();
        }
        self.unknown.push_back((now, given_back));
    }

    /// What was released and is not known here.
    pub(super) fn remembered(&mut self, now: Time) -> &BTreeSet<GivenBack> {
        self.forget_old(now);
        &self.remembered
    }

    fn forget_old(&mut self, now: Time) {
        while self
            .unknown
            .front()
            .is_some_and(|(at, _)| at.after(REMEMBERED_FOR) <= now)
        {
            self.forget_oldest();
        }
    }

    fn forget_oldest(&mut self) {
        if let Some((_, given_back)) = self.unknown.pop_front() {
            self.remembered.remove(&given_back);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standby_that_is_lost_again_and_again_takes_no_more_memory_each_time() {
        let mut releases = Releases::default();
        let token = |number| Token::new(number).expect("a token");
        for number in 1..=1000 {
            releases.tell(number, token(number));
        }
        for _ in 0..1000 {
            releases.lose();
        }
        assert_eq!(releases.since_active.len(), 1000);
    }

    #[test]
    fn what_was_released_while_a_node_is_away_is_remembered_up_to_a_number() {
        let mut releases = Releases::default();
        let token = |number| Token::new(number).expect("a token");
        for number in 1..=MOST_SINCE_ACTIVE as u64 + 1 {
            releases.note(token(number));
        }
        let oldest = releases.since_active.first().copied();
        assert_eq!(
            (releases.since_active.len(), oldest),
            (MOST_SINCE_ACTIVE, Some(token(2)))
        );
    }

    #[test]
    fn releases_of_unknown_tokens_are_remembered_for_ten_minutes_and_up_to_a_number() {
        let token = |number| GivenBack {
            token: Token::new(number).expect("a token"),
            key: None,
            only_user: None,
        };
        let mut releases = Releases::default();
        releases.remember(Time(0), token(1));
        releases.remember(Time(1), token(1));
        assert_eq!(releases.remembered(Time(2)).len(), 1);
        for number in 2..=MOST_REMEMBERED as u64 + 1 {
            releases.remember(Time(1000), token(number));
        }
        let known = releases.remembered(Time(1000));
        assert_eq!(
            (known.len(), known.contains(&token(1))),
            (MOST_REMEMBERED, false)
        );
        assert!(
            releases
                .remembered(Time(1000).after(REMEMBERED_FOR))
                .is_empty()
        );
    }
}
