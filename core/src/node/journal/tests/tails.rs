//! Goal: a tail saves writes and loses nothing, whatever is done to its file. Method: a journal that is busy all the time,
//! and starts on what lies in its folder. Kills in the middle of a step are with the other [crashes](super::crashes).

use super::super::fake_disk::{Step, unwatch, watch};
use super::super::tail::{FEW_WRITES, PERIOD};
use super::*;

impl Life {
    /// So many keys more are held, each by a write of its own, and no time passes.
    fn hold_more(&mut self, count: u32) {
        for _ in 0..count {
            self.tags += 1;
            let key = Key::encode(format!("{:08}", self.tags).as_bytes()).expect("a key");
            let (client, lease) = (self.clients[0], Millis(60_000));
            self.engine
                .acquire(self.now, client, key.as_ref(), lease, Wait::No, None);
            self.write();
        }
    }

    /// What a start would go on with.
    fn found(&self) -> Option<Found> {
        let fresh = || Engine::new(EngineSettings::default(), 2);
        let present = (self.now, self.now.0 + AHEAD);
        find(&self.journal.dir, NODE, present, fresh).expect("a start goes on")
    }

    fn held_after_a_start(&self) -> u32 {
        state(&self.found().expect("there is a journal").engine).len() as u32
    }

    fn held_by_the_journal_alone(&self, folder: &Folder) -> u32 {
        state(&read(&folder.journal(), self.now).expect("it is good").0).len() as u32
    }
}

/// A journal with ten grants in its tail, and none in itself.
fn ten_in_the_tail(name: &str) -> (Folder, Life) {
    let folder = Folder::new(name);
    let mut life = Life::busy(&folder);
    life.hold_more(10);
    assert_eq!(life.held_by_the_journal_alone(&folder), 0);
    (folder, life)
}

fn fail_next_write() {
    let mut error = Some(io::Error::other("a full disk"));
    watch(move |step| {
        error
            .take_if(|_| matches!(step, Step::Append(..)))
            .map_or(Ok(()), Err)
    });
}

#[test]
fn only_a_busy_journal_has_a_tail_and_only_for_a_period() {
    allow_mapped_journals();
    let folder = Folder::new("tail-busy");
    let mut life = Life::new(&folder);
    life.hold_more(FEW_WRITES);
    assert!(!folder.0.join(TAIL_NAME).exists());
    life.hold_more(5);
    assert_eq!(life.held_by_the_journal_alone(&folder), FEW_WRITES);
    assert_eq!(life.held_after_a_start(), FEW_WRITES + 5);
    life.now = life.now.after(PERIOD);
    assert_eq!(life.journal.tail.due(), Some(life.now));
    life.hold_more(1);
    assert_eq!(life.held_by_the_journal_alone(&folder), FEW_WRITES + 6);
    assert_eq!(life.journal.tail.due(), None);
}

#[test]
fn a_full_tail_goes_to_the_journal_and_is_used_again() {
    let (folder, mut life) = ten_in_the_tail("tail-full");
    life.hold_more(1990);
    assert!((1000..2000).contains(&life.held_by_the_journal_alone(&folder)));
    assert_eq!(life.held_after_a_start(), 2000);
}

#[test]
fn what_waits_for_the_disk_is_in_no_tail() {
    let folder = Folder::new("tail-syncs");
    let mut life = Life::busy(&folder);
    life.journal.syncs = true;
    life.hold_more(10);
    assert_eq!(life.held_by_the_journal_alone(&folder), 10);
}

#[test]
fn an_orderly_end_leaves_all_in_the_journal() {
    let (folder, mut life) = ten_in_the_tail("tail-end");
    life.journal.end(life.now).expect("the disk works");
    assert_eq!(life.held_by_the_journal_alone(&folder), 10);
    assert!(!folder.0.join(TAIL_NAME).exists());
}

#[test]
fn a_start_takes_the_tail_into_the_journal_however_often_it_fails_at_that() {
    let (folder, life) = ten_in_the_tail("tail-start");
    for mut steps in 0.. {
        watch(move |_| {
            steps -= 1;
            (steps >= 0).then_some(()).ok_or(io::Error::other("killed"))
        });
        let started = Journal::new(life.journal.dir.clone(), NODE, life.found().as_ref(), false);
        unwatch();
        assert_eq!(life.held_after_a_start(), 10);
        if started.is_ok() {
            break;
        }
    }
    assert_eq!(life.held_by_the_journal_alone(&folder), 10);
    assert!(!folder.0.join(TAIL_NAME).exists());
}

/// Method: the file is cut off under its mapping, which raises the same signal as a disk that fails.
#[test]
fn a_tail_that_cannot_be_written_costs_nothing_but_itself() {
    let (folder, mut life) = ten_in_the_tail("tail-fault");
    // More often than there is room for mappings.
    for round in 1..=20 {
        File::create(folder.0.join(TAIL_NAME)).expect("it is ours");
        life.hold_more(2);
        life.now = life.now.after(TRY_AGAIN);
        life.hold_more(8);
        assert_eq!(life.held_by_the_journal_alone(&folder), 10 * round + 2);
        assert_eq!(life.held_after_a_start(), 10 * round + 10);
    }
    assert_eq!(life.journal.failures(), 0);
}

#[test]
fn a_tail_that_finds_no_room_leaves_what_there_is_to_the_journal() {
    let folder = Folder::new("tail-no-room");
    let mut life = Life::busy(&folder);
    fail_next_write();
    life.hold_more(10);
    assert_eq!(life.held_by_the_journal_alone(&folder), 10);
    assert!(!folder.0.join(TAIL_NAME).exists());
}

#[test]
fn a_start_that_finds_no_room_for_the_tail_goes_on_without_a_journal() {
    let (_folder, life) = ten_in_the_tail("tail-start-full");
    fail_next_write();
    let started = Journal::new(life.journal.dir.clone(), NODE, life.found().as_ref(), false);
    assert!(!started.expect("it starts").keeps() && life.found().is_none());
}

#[test]
fn who_keeps_no_state_leaves_no_tail() {
    let (folder, life) = ten_in_the_tail("tail-forget");
    Journal::forget(&life.journal.dir, NODE).expect("the disk works");
    assert!(!folder.0.join(TAIL_NAME).exists());
}

#[test]
fn a_journal_that_has_missed_its_tail_is_not_believed() {
    let (folder, mut life) = ten_in_the_tail("tail-missed");
    fail_next_write();
    life.journal.empty_tail(life.now);
    assert!(!folder.0.join(TAIL_NAME).exists());
    assert!(!life.journal.keeps() && life.found().is_none());
}

/// Method: of two fillings of a tail the disk has one up to some byte and the other from there on, and of the journal any part.
/// All records are equally long, so those of the wrong filling lie just where good ones would.
#[test]
fn after_a_power_cut_a_tail_leads_to_a_state_that_there_was_and_hinders_no_start() {
    let (folder, mut life) = ten_in_the_tail("tail-power");
    let path = folder.0.join(TAIL_NAME);
    let (short, first) = (
        folder.journal().len(),
        fs::read(&path).expect("it is there"),
    );
    life.journal.empty_tail(life.now);
    life.hold_more(10);
    let (journal, second) = (folder.journal(), fs::read(&path).expect("it is there"));
    let all = state(&life.engine);
    let mut counts = std::collections::BTreeSet::new();
    for length in [
        short,
        short + 7,
        short.midpoint(journal.len()),
        journal.len(),
    ] {
        fs::write(folder.0.join(NAME), &journal[..length]).expect("it is ours");
        let least = life.held_by_the_journal_alone(&folder) as usize;
        for seam in (0..16).chain((16..2000).step_by(41)) {
            for (one, other) in [(&first, &second), (&second, &first)] {
                fs::write(&path, [&one[..seam], &other[seam..]].concat()).expect("it is ours");
                let found = state(&life.found().expect("there is a journal").engine);
                assert!(
                    found.len() >= least && all.starts_with(&found),
                    "{length} {seam}"
                );
                counts.insert(found.len());
            }
        }
    }
    assert_eq!(Vec::from_iter(counts), [0, 5, 10, 20]);
}
