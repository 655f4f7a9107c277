//! The automatic renewals of a client that holds many locks.

use super::*;
use std::collections::{BTreeSet, VecDeque};

const LOCKS: u64 = 80;

/// A server that answers the requests in order, at a limited rate.
struct Server {
    time_per_request: Micros,
    queue: VecDeque<(PoolSlot, String)>,
    /// For each key, when it was acquired and when each of its renewals was received.
    history: BTreeMap<String, Vec<Timestamp>>,
}

impl Server {
    fn new(time_per_request: Micros) -> Server {
        Server {
            time_per_request,
            queue: VecDeque::new(),
            history: BTreeMap::new(),
        }
    }

    /// Lets the client acquire [`LOCKS`] locks, evenly spread over one renewal interval.
    fn grant_locks(&mut self, h: &mut Harness, lease: Micros) {
        let begin = h.now;
        for number in 1..=LOCKS {
            let key = format!("k{number}");
            h.hold(&key, lease / MS, true);
            self.history.insert(key, vec![h.now]);
            self.serve(h, begin + lease / 3 * number / LOCKS);
        }
    }

    fn serve(&mut self, h: &mut Harness, until: Timestamp) {
        while h.now < until {
            self.step(h);
        }
    }

    /// Spends the time of one request.
    fn step(&mut self, h: &mut Harness) {
        h.advance(self.time_per_request);
        h.accept_all();
        self.receive(h);
        self.answer_next(h);
    }

    fn receive(&mut self, h: &mut Harness) {
        // A server takes turns between connections, so it sees requests roughly in the order of
        // their tags.
        let mut lines = h.all_lines();
        lines.sort_by_key(|(_, line)| {
            let (_, number) = line.rsplit_once('#')?;
            number.parse::<u64>().ok()
        });

        for (slot, line) in lines {
            let key = line.split(' ').nth(1).unwrap_or_default();
            if let Some(times) = self.history.get_mut(key) {
                times.push(h.now);
            }
            self.queue.push_back((slot, line));
        }
    }

    /// Answers the next renewal, and the pings ahead of it.
    fn answer_next(&mut self, h: &mut Harness) {
        while let Some((slot, line)) = self.queue.pop_front() {
            if !h.sockets.get(&slot).is_some_and(|socket| socket.connected) {
                continue;
            }

            if line.starts_with('P') {
                h.reply(slot, &line);
            } else {
                let reply = format!("{} ok {}", opcode_and_key(&line), tag(&line));
                h.reply(slot, &reply);
                return;
            }
        }
    }

    /// Breaks the connections, and refuses new ones for `time`.
    fn restart(&mut self, h: &mut Harness, time: Micros) {
        self.queue.clear();
        for slot in h.slots() {
            h.disconnect(slot);
        }
        h.advance_refusing(time);
    }

    /// Answers every renewal with `unavailable` for `time`, as during an election.
    fn decline(&mut self, h: &mut Harness, time: Micros) {
        let until = h.now + time;
        while h.now < until {
            h.accept_all();
            self.receive(h);
            for (slot, line) in std::mem::take(&mut self.queue) {
                let reply = match &line[..1] {
                    "P" => line,
                    _ => format!("E {} unavailable {} no", opcode_and_key(&line), tag(&line)),
                };
                if h.sockets.get(&slot).is_some_and(|socket| socket.connected) {
                    h.reply(slot, &reply);
                }
            }
            h.advance(POLL_INTERVAL);
        }
    }

    /// Stops answering for `time`.
    fn pause(&mut self, h: &mut Harness, time: Micros) {
        h.advance(time);
    }

    /// Returns the distinct times at which renewals were received.
    fn batches(&self) -> BTreeSet<Timestamp> {
        let renewals = self.history.values().flat_map(|times| &times[1..]);
        renewals.copied().collect()
    }
}

/// Creates a connected client. Like real seeds, those of different numbers differ in all bits.
fn client(number: u64) -> Harness {
    let seed = fastrand::Rng::with_seed(number).u64(..);
    let mut h = Harness::with(&["a:1"], |config| config.seed = seed);
    h.accept_all();
    h
}

/// Returns a fast server after it has served a client with [`LOCKS`] locks for one `lease`.
fn serve_one_lease(client_number: u64, lease: Micros) -> Server {
    let mut h = client(client_number);
    let end = h.now + lease;
    let mut server = Server::new(MS);
    server.grant_locks(&mut h, lease);
    server.serve(&mut h, end);
    server
}

#[test]
fn renewals_are_batched_and_never_late() {
    const LEASE: Micros = 12 * SECOND;
    let server = serve_one_lease(0, LEASE);

    // The renewals began after a third of the lease, and each third has eight batches.
    let batches = server.batches().len();
    assert!(batches <= 17, "{batches} batches");

    // Only the first renewal of a lock is early. The server notices a request up to 1 ms late.
    for (key, times) in &server.history {
        let first = times[1] - times[0];
        assert!(first > LEASE / 3 - LEASE / 24, "{key}: {times:?}");
        assert!(first <= LEASE / 3 + MS, "{key}: {times:?}");
        for pair in times[1..].windows(2) {
            assert_eq!(pair[1] - pair[0], LEASE / 3, "{key}");
        }
    }
}

#[test]
fn clients_that_start_together_renew_apart() {
    const LEASE: Micros = 12 * SECOND;
    let first = serve_one_lease(0, LEASE).batches();
    let second = serve_one_lease(1, LEASE).batches();
    assert!(first.is_disjoint(&second), "{first:?} and {second:?}");
}

/// Starts an outage of half the lease while the server is answering a batch. The rest of that batch
/// is the worst case: it is already overdue when the outage starts.
fn assert_locks_survive(outage: fn(&mut Server, &mut Harness, Micros)) {
    // The server needs a second for all locks, like one that answers 100,000 requests a second for
    // a client with 100,000 locks. A batch has an eighth of the locks.
    let time_per_request = SECOND / LOCKS;
    let batch = LOCKS / 8;

    for lease in [10 * SECOND, 30 * SECOND] {
        for answered in [1, batch / 2, batch - 2] {
            let mut h = client(answered);
            let mut server = Server::new(time_per_request);
            server.grant_locks(&mut h, lease);

            // Finish the current batch, and answer a part of the next.
            while !server.queue.is_empty() {
                server.step(&mut h);
            }
            let deadline = h.now + lease / 3;
            while server.queue.len() < batch as usize / 2 {
                assert!(h.now < deadline, "no batch arrives");
                server.step(&mut h);
            }
            for _ in 1..answered {
                server.step(&mut h);
            }

            outage(&mut server, &mut h, lease / 2);
            let end = h.now + lease / 2;
            server.serve(&mut h, end);
            assert_eq!(h.lost, [], "lease {lease}, after {answered} replies");
        }
    }
}

#[test]
fn batch_survives_restart_of_half_the_lease() {
    assert_locks_survive(Server::restart);
}

#[test]
fn batch_survives_election_of_half_the_lease() {
    assert_locks_survive(Server::decline);
}

#[test]
fn batch_survives_pause_of_half_the_lease() {
    assert_locks_survive(Server::pause);
}
