//! A hierarchical timing wheel with one timer per request slot and a tick of one millisecond.
//!
//! | Level | One bucket per   | Covers                          |
//! |-------|------------------|---------------------------------|
//! | 0     | tick             | the current and the next block  |
//! | 1     | block (4.096 s)  | the current and the next era    |
//! | 2     | era (2.3 hours)  | 397 days                        |
//!
//! The *cursor* is the tick that the wheel has reached. It defines the current block and era, and
//! can lag behind the present.
//!
//! Timers fire only from level 0. A bucket of a higher level *cascades* first: its timers are
//! inserted again, which moves them to a lower level. Levels 0 and 1 cover the next period as well
//! as the current one, so a cascade can start a whole period early and proceed in small batches. A
//! large bucket therefore does not delay other timers.
//!
//! If timers become due faster than the caller can handle them, it moves them to the *backlog*, a
//! set of queues that take turns. The caller assigns each timer to a group, such as its user.
//! Groups are hashed to the queues, as in stochastic fair queueing, so a group with many timers
//! holds up only the groups that share its queue.

use super::collections::{BitSet, Linked, Links, List, RequestSlot, SparseVec};
use crate::time::Time;
use std::num::NonZeroU64;

const MICROS_PER_TICK: u64 = 1000;
/// The base-2 logarithm of the number of ticks in a block.
const BLOCK_BITS: u32 = 12;
/// The base-2 logarithm of the number of ticks in an era.
const ERA_BITS: u32 = 23;

const TICK_LEVEL: usize = 0;
const BLOCK_LEVEL: usize = 1;
const ERA_LEVEL: usize = 2;
/// The queues of the backlog are stored as the buckets of a fourth level.
const BACKLOG: usize = 3;

/// The number of buckets in each level: the ticks of two blocks, the blocks of two eras, the eras
/// that the wheel covers, and the queues of the backlog.
const SIZES: [usize; 4] = [2 << BLOCK_BITS, 2 << (ERA_BITS - BLOCK_BITS), 4096, 4096];
/// The first bucket of each level. Bucket 0 is unused, so that a packed timer is never zero.
const OFFSETS: [usize; 4] = [
    1,
    1 + SIZES[0],
    1 + SIZES[0] + SIZES[1],
    1 + SIZES[0] + SIZES[1] + SIZES[2],
];

/// The highest tick that fits in a packed timer. Later deadlines, almost 9,000 years away, get no
/// timer.
const MAX_TICK: u64 = u64::MAX >> u16::BITS;

/// Returns the first tick that is not before `deadline`.
pub(super) fn tick_of(deadline: Time) -> u64 {
    deadline.0.div_ceil(MICROS_PER_TICK)
}

/// Maps `index` onto the ring of buckets of a level. `index` is a tick (level 0), a block (level 1)
/// or an era (level 2). In the backlog, it is a group or a turn.
fn bucket_of(level: usize, index: u64) -> usize {
    OFFSETS[level] + index as usize % SIZES[level]
}

struct WheelTimer {
    /// The tick, followed by 16 bits for the bucket.
    packed: NonZeroU64,
    links: Links,
}

impl WheelTimer {
    fn new(tick: u64, bucket: usize) -> Self {
        let packed = NonZeroU64::new(tick << u16::BITS | bucket as u64);
        Self {
            packed: packed.expect("bucket 0 is unused"),
            links: Links::default(),
        }
    }

    fn tick(&self) -> u64 {
        self.packed.get() >> u16::BITS
    }

    fn bucket(&self) -> usize {
        usize::from(self.packed.get() as u16)
    }
}

impl Linked for WheelTimer {
    fn links(&self) -> Links {
        self.links
    }

    fn links_mut(&mut self) -> &mut Links {
        &mut self.links
    }
}

/// The timers of requests. See the [module documentation](self).
pub(super) struct TimingWheel {
    /// The tick that the wheel has reached. A timer that is inserted for an earlier tick goes into
    /// this tick's bucket.
    cursor: u64,
    /// The queue of the backlog whose turn is next, modulo the number of queues.
    turn: u64,
    timers: SparseVec<RequestSlot, WheelTimer>,
    /// The buckets of all levels, laid out according to [`OFFSETS`].
    buckets: Box<[List]>,
    /// The buckets that are not empty.
    occupied: BitSet,
}

impl Default for TimingWheel {
    fn default() -> Self {
        Self {
            cursor: 0,
            turn: 0,
            timers: SparseVec::default(),
            buckets: vec![List::default(); OFFSETS[BACKLOG] + SIZES[BACKLOG]].into(),
            occupied: BitSet::default(),
        }
    }
}

impl TimingWheel {
    #[cfg(any(test, feature = "test-util"))]
    pub(super) fn len(&self) -> usize {
        self.timers.len()
    }

    pub(super) fn is_set(&self, slot: RequestSlot) -> bool {
        self.timers.get(slot).is_some()
    }

    /// Returns whether the timer of `slot` is consistent with firing no later than `deadline`.
    #[cfg(any(test, feature = "test-util"))]
    pub(super) fn fires_by(&self, slot: RequestSlot, deadline: Time) -> bool {
        self.timers.get(slot).map_or(MAX_TICK + 1, WheelTimer::tick) <= tick_of(deadline)
    }

    /// Sets or replaces the timer of `slot`. A deadline beyond [`MAX_TICK`], such as `Time::NEVER`,
    /// leaves the slot without a timer.
    pub(super) fn set(&mut self, now: Time, slot: RequestSlot, deadline: Time) {
        self.cancel(slot);

        // The cursor falls behind while the wheel is idle. A timer's level depends on its distance
        // from the cursor, so a near deadline would land in a high level and need a cascade. Move
        // the cursor to the present first, unless that would skip work that is due.
        let current = now.0 / MICROS_PER_TICK;
        if current >> BLOCK_BITS > self.block()
            && self.next_deadline().is_none_or(|next| next > now)
        {
            self.cursor = current;
        }

        if tick_of(deadline) <= MAX_TICK {
            self.insert(slot, tick_of(deadline));
        }
    }

    pub(super) fn cancel(&mut self, slot: RequestSlot) {
        let Some(bucket) = self.timers.get(slot).map(WheelTimer::bucket) else {
            return;
        };

        self.buckets[bucket].remove(&mut self.timers, slot);
        self.timers.remove(slot);
        if self.buckets[bucket].is_empty() {
            self.occupied.remove(bucket);
        }
    }

    /// Removes the next timer of the backlog, or else the earliest one that is due. Each popped or
    /// cascaded timer costs one unit of `budget`, and nothing is returned once that is spent.
    pub(super) fn pop(&mut self, now: Time, budget: &mut usize) -> Option<RequestSlot> {
        let Some(queue) = self.first_occupied(BACKLOG, self.turn) else {
            return self.pop_earliest(now, budget);
        };

        *budget = budget.checked_sub(1)?;
        self.turn = queue + 1;
        let slot = self.buckets[bucket_of(BACKLOG, queue)].first()?;
        self.cancel(slot);
        Some(slot)
    }

    /// Moves up to `limit` timers that are due to the backlog. Each group keeps its order.
    pub(super) fn fill_backlog(
        &mut self,
        now: Time,
        mut limit: usize,
        group: impl Fn(RequestSlot) -> u64,
    ) {
        while let Some(slot) = self.pop_earliest(now, &mut limit) {
            // The timer is already due, so its tick no longer matters.
            self.link(slot, 0, bucket_of(BACKLOG, group(slot)));
        }
    }

    /// Like [`Self::pop`], but ignores the backlog. Advances the cursor towards `now` until it
    /// finds a due timer, and cascades the buckets on the way.
    fn pop_earliest(&mut self, now: Time, budget: &mut usize) -> Option<RequestSlot> {
        let current = now.0 / MICROS_PER_TICK;
        while *budget > 0 {
            // Pop only from the current block. The next block may be partly cascaded, so its
            // earliest timer need not be in level 0 yet.
            if let Some(tick) = self.first_tick()
                && tick >> BLOCK_BITS == self.block()
                && tick <= current
            {
                self.cursor = tick;
                let slot = self.buckets[bucket_of(TICK_LEVEL, tick)].first()?;
                self.cancel(slot);
                *budget -= 1;
                return Some(slot);
            }

            // Nothing in the current block is due. Move on to the next block with work, but not
            // beyond the present.
            let Some(block) = self
                .next_block()
                .filter(|&block| block <= current >> BLOCK_BITS)
            else {
                // No timer is due. Spend the remaining budget on cascading in advance.
                self.cursor = self.cursor.max(current);
                self.cascade(budget);
                break;
            };

            // All timers of a block must be in level 0 before the cursor enters it. `cascade` works
            // on the block after the cursor's, so stop one block short until it has finished.
            self.cursor = self.cursor.max((block - 1) << BLOCK_BITS);
            let is_complete = self.cascade(budget);
            if is_complete {
                self.cursor = block << BLOCK_BITS;
            }
        }
        None
    }

    /// Returns when [`Self::pop`] next has work. A cascade or a backlog is due immediately.
    pub(super) fn next_deadline(&self) -> Option<Time> {
        let is_cascading = self
            .cascading()
            .iter()
            .any(|&bucket| !self.buckets[bucket].is_empty());
        if is_cascading || self.has_backlog() {
            return Some(Time::IMMEDIATELY);
        }

        // A block or an era needs attention one period early, when it starts to cascade.
        let block = self.first_block().map(|block| (block - 1) << BLOCK_BITS);
        let era = self.first_era().map(|era| (era - 1) << ERA_BITS);
        let tick = [self.first_tick(), block, era]
            .into_iter()
            .flatten()
            .min()?;
        Some(Time(tick.saturating_mul(MICROS_PER_TICK)))
    }

    fn has_backlog(&self) -> bool {
        self.occupied.first_from(OFFSETS[BACKLOG]).is_some()
    }

    /// Adds a timer to the lowest level that covers its tick.
    fn insert(&mut self, slot: RequestSlot, tick: u64) {
        let due = tick.max(self.cursor);
        let block = due >> BLOCK_BITS;
        let era = due >> ERA_BITS;

        let bucket = if block <= self.block() + 1 {
            bucket_of(TICK_LEVEL, due)
        } else if era <= self.era() + 1 {
            bucket_of(BLOCK_LEVEL, block)
        } else {
            // A timer beyond the last era is reinserted when that era cascades.
            let last_era = self.era() + SIZES[ERA_LEVEL] as u64 - 1;
            bucket_of(ERA_LEVEL, era.min(last_era))
        };
        self.link(slot, tick, bucket);
    }

    /// Appends a timer to a bucket. The slot must have no timer.
    fn link(&mut self, slot: RequestSlot, tick: u64, bucket: usize) {
        self.timers.insert(slot, WheelTimer::new(tick, bucket));
        self.buckets[bucket].push_back(&mut self.timers, slot);
        self.occupied.insert(bucket);
    }

    /// Moves the timers of the next era and the next block to lower levels, for one unit of
    /// `budget` each. Returns whether it moved them all.
    fn cascade(&mut self, budget: &mut usize) -> bool {
        for bucket in self.cascading() {
            while let Some(slot) = self.buckets[bucket].first() {
                if *budget == 0 {
                    return false;
                }
                *budget -= 1;

                let tick = self.timers[slot].tick();
                self.cancel(slot);
                self.insert(slot, tick);
            }
        }
        true
    }

    /// Returns the buckets of the next era and of the next block, in the order in which they
    /// cascade.
    fn cascading(&self) -> [usize; 2] {
        [
            bucket_of(ERA_LEVEL, self.era() + 1),
            bucket_of(BLOCK_LEVEL, self.block() + 1),
        ]
    }

    /// Returns the first later block that the cursor must not skip, because it may have timers or
    /// starts an era that has some. Returns `None` if no level has a timer.
    fn next_block(&self) -> Option<u64> {
        if self.first_tick().is_some() {
            return Some(self.block() + 1);
        }
        let era_start = self.first_era().map(|era| era << (ERA_BITS - BLOCK_BITS));
        self.first_block().into_iter().chain(era_start).min()
    }

    fn block(&self) -> u64 {
        self.cursor >> BLOCK_BITS
    }

    fn era(&self) -> u64 {
        self.cursor >> ERA_BITS
    }

    fn first_tick(&self) -> Option<u64> {
        self.first_occupied(TICK_LEVEL, self.cursor)
    }

    fn first_block(&self) -> Option<u64> {
        self.first_occupied(BLOCK_LEVEL, self.block() + 1)
    }

    fn first_era(&self) -> Option<u64> {
        self.first_occupied(ERA_LEVEL, self.era() + 1)
    }

    /// Returns the first index of a level, starting at `from`, whose bucket has a timer.
    fn first_occupied(&self, level: usize, from: u64) -> Option<u64> {
        let offset = OFFSETS[level];
        let size = SIZES[level];
        let start = bucket_of(level, from);

        // The buckets of a level form a ring, so the search wraps around to the first one.
        let search = |start| {
            self.occupied
                .first_from(start)
                .filter(|&bucket| bucket < offset + size)
        };
        let bucket = search(start).or_else(|| search(offset))?;
        Some(from + ((bucket + size - start) % size) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::locks::collections::Slot;
    use std::collections::BTreeMap;

    #[test]
    fn matches_sorted_map() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut wheel = TimingWheel::default();
        // The model maps each slot to the tick of its timer.
        let mut model = BTreeMap::new();
        let mut now = Time(rng.u64(..1 << 50));

        for _ in 0..300_000 {
            let slot = RequestSlot::new(rng.u32(..300));
            match rng.u8(..8) {
                // Set a timer. The random shift spreads the deadlines over all levels and beyond.
                0..=3 => {
                    let deadline = Time(now.0 + (rng.u64(..) >> rng.u32(18..57)));
                    wheel.set(now, slot, deadline);
                    model.insert(slot, tick_of(deadline));
                }
                // Cancel a timer.
                4 => {
                    wheel.cancel(slot);
                    model.remove(&slot);
                }
                // Advance the clock by up to two years (kind 5) or 17 s, and pop due timers.
                kind => {
                    now.0 += rng.u64(..) >> rng.u32(if kind == 5 { 18..64 } else { 40..64 });
                    let mut budget = rng.usize(..50);
                    while let Some(slot) = wheel.pop(now, &mut budget) {
                        let tick = model.remove(&slot).unwrap();
                        assert!(tick <= now.0 / 1000, "early");
                        assert!(model.values().all(|&other| other >= tick), "out of order");
                    }

                    // The wheel may wake early to cascade, but never after the earliest timer.
                    // Unless the budget is spent, no work is still due.
                    let earliest = model.values().min().map(|tick| Time(tick * 1000));
                    let next = wheel.next_deadline();
                    assert!(next <= earliest && next.is_some() == earliest.is_some());
                    assert!(budget == 0 || next.is_none_or(|next| next > now), "late");
                }
            }

            assert_eq!(wheel.len(), model.len());
        }
    }

    #[test]
    fn groups_in_the_backlog_take_turns() {
        // Timer `n` is due after `n` ms, so timers 0 to 6 are due now.
        let mut wheel = TimingWheel::default();
        let now = Time(6000);
        for number in 0..8 {
            let deadline = Time(u64::from(number) * 1000);
            wheel.set(Time(0), RequestSlot::new(number), deadline);
        }

        // The backlog gets timers 0 to 3 as one group, and timers 4 and 5 as another.
        wheel.fill_backlog(now, 6, |slot| u64::from(slot.number() / 4));
        wheel.cancel(RequestSlot::new(2));

        // The backlog is due immediately, but popping from it still needs a budget.
        assert_eq!(wheel.next_deadline(), Some(Time(0)));
        assert_eq!(wheel.pop(now, &mut 0), None);

        // The groups alternate. Timer 6 follows once the backlog is empty.
        let order = Vec::from_iter(std::iter::from_fn(|| wheel.pop(now, &mut 1)));
        assert_eq!(order, [0, 4, 1, 5, 3, 6].map(RequestSlot::new));
    }

    #[test]
    fn cascades_incrementally_in_advance() {
        // Set one timer for each of the 4096 ticks of a distant block, from tick `first` on.
        let mut wheel = TimingWheel::default();
        let first = 1000 << BLOCK_BITS;
        for number in 0..4096 {
            let deadline = Time((first + u64::from(number)) * 1000);
            wheel.set(Time(0), RequestSlot::new(number), deadline);
        }

        // The cascade starts one block before the first timer is due.
        let now = wheel.next_deadline().unwrap();
        assert_eq!(now, Time((first - 4096) * 1000));

        // Each call moves 64 timers and fires none. The wheel stays due until all have moved.
        for _ in 0..64 {
            assert!(wheel.next_deadline().unwrap() <= now);
            assert_eq!(wheel.pop(now, &mut 64), None);
        }

        assert_eq!(wheel.next_deadline(), Some(Time(first * 1000)));
    }
}
