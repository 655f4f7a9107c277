//! A client process, whose worker threads share one client.
//!
//! Most requests wait without limit, so a deadlock or a forgotten waiter stops a worker's progress.

use crate::Options;
use crate::calls::{self, Caller};
use crate::clients::{CLIENTS, Message, Reply, write_json};
use crate::guest::Guest;
use fairlock::__internal::Block;
use fairlock::LostReason::{Expired, Unconfirmed};
use fairlock::{Acquire, Client, Lock, LostReason};
use fairlock_processes::history::{Attempt, Lease, Mode, Outcome, SECOND, now};
use fairlock_processes::load::{outcome, release};
use fastrand::Rng;
use std::ops::Range;
use std::sync::{Arc, mpsc};
use std::thread::sleep;
use std::time::Duration;

/// Expires during the longer faults.
pub(crate) const SHORT_LEASE: Duration = Duration::from_secs(2);
/// Outlasts most faults.
const LONG_LEASE: Duration = Duration::from_secs(15);
/// How often a holder checks its lock.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The bound on a worker's random pauses and short holds, which is well within [`SHORT_LEASE`].
const MAX_DELAY_MS: u64 = 400;
/// The bound on a long hold, in nanoseconds. It exceeds the 10 s that a recovery may take.
const MAX_LONG_HOLD: u64 = 25 * SECOND;
/// The waits for the key of a long hold, which are limited because such holds last so long.
const LONG_HOLD_WAIT_MS: Range<u64> = 500..1500;
/// The number of keys among which a long hold chooses.
const LONG_HOLD_KEYS: u64 = 3;
/// How often the oldest of those keys is replaced, in nanoseconds. A fixed key could stay blocked,
/// because every failover extends an unused grant.
const LONG_HOLD_KEY_INTERVAL: u64 = 3 * SECOND;
/// The requests for permits, all equally likely. There are two limits, as during a rolling
/// deployment.
const PERMITS: [Mode; 5] = [
    Mode::Permit {
        weight: 1,
        limit: 2,
    },
    Mode::Permit {
        weight: 2,
        limit: 2,
    },
    Mode::Permit {
        weight: 1,
        limit: 3,
    },
    Mode::Permit {
        weight: 1,
        limit: 3,
    },
    Mode::Permit {
        weight: 2,
        limit: 3,
    },
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Workload {
    /// Increments the fenced counter under an exclusive lock.
    Counter,
    /// Holds one key in shared or exclusive mode.
    ReadWrite,
    /// Holds permits of one semaphore.
    Semaphore,
    /// Acquires two keys as a set, naming them in either order.
    Set,
    /// See [`Worker::queue`].
    Queue,
    /// See [`Worker::long_hold`].
    LongHold,
}

/// The workload of each thread.
const WORKERS: [Workload; 8] = [
    Workload::Counter,
    Workload::ReadWrite,
    Workload::Semaphore,
    Workload::Set,
    Workload::Queue,
    Workload::LongHold,
    Workload::LongHold,
    Workload::LongHold,
];

/// The workloads of a guest, which use every lock mode on the same keys as the other clients.
const GUEST_WORKERS: [Workload; 4] = [
    Workload::Counter,
    Workload::ReadWrite,
    Workload::Semaphore,
    Workload::Set,
];

/// The last character takes four bytes in UTF-8, and JNI's modified UTF-8 would change them.
const COUNTER_KEY: &str = "counter-\u{1f512}";

/// The ID of the canaries in the history. It follows those of the client processes.
pub(crate) const CANARY_ID: u64 = CLIENTS as u64;

/// Returns the number of workers that report progress. Long holds do not, as they may time out.
pub(crate) fn reporting_workers(guests: usize) -> usize {
    let own = WORKERS.iter().filter(|each| **each != Workload::LongHold);
    CLIENTS * own.count() + guests * GUEST_WORKERS.len()
}

/// Returns the IDs of a client process's guests. The guests are numbered from after
/// [`CANARY_ID`], and are assigned to the processes in turn.
pub(crate) fn guest_ids(client: usize, guests: usize) -> impl Iterator<Item = u64> {
    (CANARY_ID + 1..).take(guests).skip(client).step_by(CLIENTS)
}

/// Runs the workers of the client process `id` until the parent process stops them.
pub(crate) fn run(id: u64, options: &Options) {
    // The clients retry for 0, 2 and 4 s, so that some calls fail in an outage that others outlast.
    let retry_for = Duration::from_secs(2 * id);
    let client = Client::builder()
        .name(format!("client-{id}"))
        .retry_for(retry_for)
        .on_log(|record| eprintln!("{} {record:?}", now()))
        .build()
        .expect("valid addresses");

    // Give each client a sequence of its own, which also differs from that of the faults.
    let mut rng = Rng::with_seed(options.seed ^ ((id + 1) << 32));

    std::thread::scope(|scope| {
        let mut start = |name: &str, id, guest: Option<Arc<Guest>>, workloads: &[Workload]| {
            for (index, &workload) in workloads.iter().enumerate() {
                let worker = Worker {
                    client: client.clone(),
                    guest: guest.clone(),
                    id,
                    index,
                    rng: rng.fork(),
                };
                let name = format!("{workload:?} on {name}");
                scope.spawn(move || worker.run(name, workload));
            }
        };

        // Start this client's own workers, and then those of its guests.
        start(&format!("client {id}"), id, None, &WORKERS);
        let guests = &options.guests;
        let own_guests = guests.iter().skip(id as usize).step_by(CLIENTS);
        let own_ids = guest_ids(id as usize, guests.len());
        for (guest_id, (name, command)) in own_ids.zip(own_guests) {
            let guest = Guest::start(name, command);
            start(name, guest_id, Some(guest), &GUEST_WORKERS);
        }

        // Start the workers whose calls are checked for linearizability.
        if options.is_strict() {
            for index in 0..calls::WORKERS {
                let worker = id * calls::WORKERS + index;
                let mut caller = Caller::new(worker, client.clone(), rng.fork());
                scope.spawn(move || {
                    while is_running() {
                        let call = caller.call();
                        send(&Message::RecordCall(call));
                    }
                });
            }
        }
    });
}

/// Sends a message to the parent process and returns the reply.
fn send(message: &Message) -> Reply {
    // Holding the lock until the reply arrives serializes the workers' calls.
    let mut output = std::io::stdout().lock();
    write_json(&mut output, message);

    let mut line = String::new();
    std::io::stdin().read_line(&mut line).expect("read stdin");
    serde_json::from_str(&line).expect("a reply")
}

fn is_running() -> bool {
    send(&Message::Continue) == Reply::Ok
}

/// Adds an attempt that was not granted to the history.
fn record_failure(mut attempt: Attempt, outcome: Outcome) {
    attempt.complete(outcome);
    send(&Message::Record(Box::new(attempt)));
}

/// An acquire failed or timed out. Its attempt is already in the history.
struct NotGranted;

struct Worker {
    client: Client,
    /// If set, the worker acquires its locks through this guest instead of `client`.
    guest: Option<Arc<Guest>>,
    /// The ID of the client or guest in the history.
    id: u64,
    /// The worker's position among those of its client or guest.
    index: usize,
    rng: Rng,
}

impl Worker {
    fn run(mut self, name: String, workload: Workload) {
        while is_running() {
            sleep(self.random_delay());

            let started = now();
            let result = self.round(workload);
            if result.is_ok() && workload != Workload::LongHold {
                let worker = name.clone();
                send(&Message::Progress { worker, started });
            }
        }
    }

    fn random_delay(&mut self) -> Duration {
        Duration::from_millis(self.rng.u64(..MAX_DELAY_MS))
    }

    /// Runs a workload once. Dropping a [`Hold`] releases its lock.
    fn round(&mut self, workload: Workload) -> Result<(), NotGranted> {
        match workload {
            Workload::Counter => self.increment_counter()?,
            Workload::ReadWrite => {
                // Readers are twice as common as writers, so that they overlap.
                let modes = [Mode::Exclusive, Mode::Shared, Mode::Shared];
                let mode = modes[self.rng.usize(..modes.len())];
                let mut hold = self.acquire(&["read-write"], mode)?;
                hold.hold_for(self.random_delay());
            }
            Workload::Semaphore => {
                let mode = PERMITS[self.rng.usize(..PERMITS.len())];
                let mut hold = self.acquire(&["semaphore"], mode)?;
                // The key admits several holders, so it takes longer holds to reach the limit.
                hold.hold_for(2 * self.random_delay());
            }
            Workload::Set => {
                let mut keys = ["set-a", "set-b"];
                self.rng.shuffle(&mut keys);
                let mut hold = self.acquire(&keys, Mode::Exclusive)?;
                hold.hold_for(self.random_delay());
            }
            Workload::Queue => self.queue()?,
            Workload::LongHold => self.long_hold()?,
        }

        Ok(())
    }

    /// Reads the fenced counter, holds its lock for a while, and writes the next value.
    fn increment_counter(&mut self) -> Result<(), NotGranted> {
        let mut hold = self.acquire(&[COUNTER_KEY], Mode::Exclusive)?;
        let token = hold.attempt.token().expect("a grant");
        let read = send(&Message::Read { token });

        hold.hold_for(self.random_delay());

        // Write even if the lock is lost, so that only fencing protects the counter.
        if let Some(old) = read.value() {
            let value = old + 1;
            let written = send(&Message::Write { token, value });
            hold.attempt.wrote = written.value();
        }
        Ok(())
    }

    /// Holds a lock for long enough that an overlap can outlast the recovery from a fault.
    fn long_hold(&mut self) -> Result<(), NotGranted> {
        let oldest_key = now() / LONG_HOLD_KEY_INTERVAL;
        let key = format!("long-{}", oldest_key + self.rng.u64(..LONG_HOLD_KEYS));

        // A quarter of the holds keep the short lease. Another quarter have a long lease, but can
        // rely on it only for as long as `release_after_disconnect`.
        let (attempt, request) = self.request_with_timeout(&key);
        let (request, reliable_for) = match self.rng.u8(..4) {
            0 => (request, SHORT_LEASE),
            1 => {
                let request = request.release_after_disconnect(SHORT_LEASE);
                (request.lease(LONG_LEASE), SHORT_LEASE)
            }
            _ => (request.lease(LONG_LEASE), LONG_LEASE),
        };
        let mut hold = Hold::from_client(attempt, request.block())?;
        hold.lease.duration = reliable_for.as_nanos() as u64;

        let end = now() + self.rng.u64(..MAX_LONG_HOLD);
        while now() < end && is_running() {
            hold.observe();
            if !hold.is_held {
                break;
            }
            sleep(POLL_INTERVAL);
        }

        // After a loss, the holder works until its lease ends. The other workers have moved on to
        // other keys, so it also acts as the waiter that must not get the key meanwhile.
        while hold.attempt.lost.is_some() && now() < hold.lease.valid_until && is_running() {
            let (attempt, request) = self.request_with_timeout(&key);
            // Either result goes into the history, where the checker judges it.
            drop(Hold::from_client(attempt, request.block()));
            sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Queues a writer and then a reader behind a reader, in a known order (Clients 14). Either the
    /// holder releases and the writer must be next, or the writer cancels and the reader must join.
    fn queue(&mut self) -> Result<(), NotGranted> {
        let key = format!("queue-{}", self.id);
        let mut holder = self.acquire(&[&key], Mode::Shared)?;

        let (sender, results) = mpsc::channel();
        let submit = |mode: Mode| {
            let (mut attempt, request) = self.request(&[&key], mode);
            let sender = sender.clone();
            let handle = request.submit(move |result| {
                let _ = sender.send((mode, result));
            });
            attempt.sent = Some(now());
            (attempt, handle)
        };
        let (writer, writer_handle) = submit(Mode::Exclusive);
        let (reader, _reader_handle) = submit(Mode::Shared);
        // `results` must end once both callbacks have run.
        drop(sender);

        // Give both requests time to queue, and a fault time to hit them. The factor is arbitrary.
        holder.hold_for(2 * self.random_delay());

        // After a cancellation, the holder keeps its lock until the reader has its result.
        let cancels_writer = self.rng.bool();
        if cancels_writer {
            writer_handle.cancel();
        } else {
            drop(holder);
        }

        // Release each grant at once. Only the cancelled writer may fail without failing the round.
        let mut round = Ok(());
        for (mode, result) in results {
            let is_writer = mode == Mode::Exclusive;
            let attempt = if is_writer { &writer } else { &reader };
            if is_writer && cancels_writer && result.is_err() {
                record_failure(attempt.clone(), Outcome::NotAcquired);
                continue;
            }

            match Hold::from_client(attempt.clone(), result) {
                Ok(hold) => drop(hold),
                Err(error) => round = Err(error),
            }
        }
        round
    }

    /// Starts an attempt, and prepares its request: a short, renewed lease and an unlimited wait.
    fn request(&self, keys: &[&str], mode: Mode) -> (Attempt, Acquire) {
        let request = match keys {
            [key] => self.client.acquire(key),
            _ => self.client.acquire_all(keys),
        };
        let request = match mode {
            Mode::Exclusive => request,
            Mode::Shared => request.shared(),
            Mode::Permit { weight, limit } => request.limit(limit).weight(weight),
        };

        // In the history, a wait of 0 has no limit.
        let attempt = Attempt {
            mode,
            ..Attempt::start(self.id, keys[0], Some(0))
        };
        let request = request.lease(SHORT_LEASE).keep_alive().wait(Duration::MAX);
        (attempt, request)
    }

    fn request_with_timeout(&mut self, key: &str) -> (Attempt, Acquire) {
        let (mut attempt, request) = self.request(&[key], Mode::Exclusive);
        let wait_ms = self.rng.u64(LONG_HOLD_WAIT_MS);
        attempt.wait_ms = Some(wait_ms);
        (attempt, request.wait(Duration::from_millis(wait_ms)))
    }

    /// Acquires a lock through the guest or the client, and waits without limit.
    fn acquire(&self, keys: &[&str], mode: Mode) -> Result<Hold, NotGranted> {
        let (attempt, request) = self.request(keys, mode);
        match &self.guest {
            Some(guest) => Hold::new(attempt, guest.acquire(self.index, keys, mode)),
            None => Hold::from_client(attempt, request.block()),
        }
    }
}

/// A lock of this process or of a guest.
pub(crate) trait Held {
    /// Returns each key with its token.
    fn tokens(&self) -> Vec<(String, u64)>;
    fn lease(&self) -> Duration;
    /// Returns a lower bound on the rest of the lease, or zero if the lock is not held.
    fn remaining(&self) -> Duration;
    /// Releases the lock, and records the result.
    fn release(&self, attempt: &mut Attempt);

    /// Returns why the lock was lost, if that is known before its release.
    fn lost_reason(&self) -> Option<LostReason> {
        None
    }
}

// The calls on `self` resolve to the inherent methods of `Lock`, so they do not recurse.
impl Held for Lock {
    fn tokens(&self) -> Vec<(String, u64)> {
        let text = |key| String::from_utf8_lossy(key).into_owned();
        self.tokens()
            .map(|(key, token)| (text(key), token.get()))
            .collect()
    }

    fn lease(&self) -> Duration {
        self.lease()
    }

    fn remaining(&self) -> Duration {
        self.remaining()
    }

    fn release(&self, attempt: &mut Attempt) {
        release(self, attempt);
    }

    fn lost_reason(&self) -> Option<LostReason> {
        self.lost_reason()
    }
}

/// A lock that is released and added to the history on drop.
struct Hold {
    lock: Box<dyn Held>,
    attempt: Attempt,
    /// The lease as of the last call of [`Hold::observe`].
    lease: Lease,
    /// Whether the lock was held at that call.
    is_held: bool,
}

impl Hold {
    /// Completes an attempt. One that was not granted is added to the history at once.
    fn new(
        mut attempt: Attempt,
        result: Result<Box<dyn Held>, Outcome>,
    ) -> Result<Hold, NotGranted> {
        let lock = match result {
            Ok(lock) => lock,
            Err(outcome) => {
                record_failure(attempt, outcome);
                return Err(NotGranted);
            }
        };

        // For a set, `drop` records each key with its own token.
        let (_, token) = lock.tokens()[0];
        attempt.complete(Outcome::Granted(token));

        // Assume no validity until the lease has been observed.
        let lease = Lease {
            duration: lock.lease().as_nanos() as u64,
            valid_until: attempt.returned,
            last_held: attempt.invoked,
        };
        Ok(Hold {
            lock,
            attempt,
            lease,
            is_held: true,
        })
    }

    /// Like [`Hold::new`], for the result of this process's own client.
    fn from_client(
        attempt: Attempt,
        result: Result<Lock, fairlock::Error>,
    ) -> Result<Hold, NotGranted> {
        match result {
            Ok(lock) => Hold::new(attempt, Ok(Box::new(lock))),
            Err(error) => Hold::new(attempt, Err(outcome(&Err(error)))),
        }
    }

    /// Records whether the lock is held, until when it can be relied on, and any loss.
    fn observe(&mut self) {
        // Reading the clock first keeps the result conservative if the process is paused here.
        let at = now();
        let remaining = self.lock.remaining().as_nanos() as u64;
        self.is_held = remaining > 0;
        if self.is_held {
            // The client reports a loss when the last eighth of the lease begins (Leases 5).
            let valid_until = at + remaining - self.lease.duration / 8;
            self.lease.valid_until = self.lease.valid_until.max(valid_until);
            self.lease.last_held = at;
        }

        // The report can come earlier than estimated above, because the last eighth of a long lease
        // is longer than that of `release_after_disconnect`.
        let reason = self.lock.lost_reason();
        if matches!(reason, Some(Expired | Unconfirmed)) {
            self.lease.valid_until = self.lease.valid_until.min(now());
        }
        self.attempt.record_loss(reason);
    }

    /// Waits for `duration`, or until the lock is lost.
    fn hold_for(&mut self, mut duration: Duration) {
        while !duration.is_zero() {
            self.observe();
            if !self.is_held {
                break;
            }

            sleep(duration.min(POLL_INTERVAL));
            duration = duration.saturating_sub(POLL_INTERVAL);
        }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.observe();
        self.lock.release(&mut self.attempt);

        for (key, token) in self.lock.tokens() {
            let attempt = Attempt {
                key,
                outcome: Outcome::Granted(token),
                lease: Some(self.lease),
                ..self.attempt.clone()
            };
            send(&Message::Record(Box::new(attempt)));
        }
    }
}
