//! A client process, whose worker threads share one client.
//!
//! Most requests wait without limit, so a deadlock or a forgotten waiter stops a worker's progress.

use crate::Options;
use crate::calls::{self, Caller};
use crate::clients::{CLIENTS, Message, write_json};
use crate::guest::Guest;
use fairlock::__internal::Block;
use fairlock::LostReason::{Expired, Unconfirmed};
use fairlock::{Acquire, Client, Lock, LostReason};
use fairlock_processes::history::{Attempt, Lease, Mode, Outcome, SECOND, now};
use fairlock_processes::load::{outcome, release};
use fastrand::Rng;
use std::sync::{Arc, mpsc};
use std::thread::sleep;
use std::time::Duration;

/// Expires during the longer faults.
pub(crate) const SHORT_LEASE: Duration = Duration::from_secs(2);
/// Outlasts most faults.
const LONG_LEASE: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The weights and limits of permits. There are two limits, as during a rolling deployment.
const PERMITS: [(u32, u32); 5] = [(1, 2), (2, 2), (1, 3), (1, 3), (2, 3)];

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

/// Returns the number of workers that report progress. Long holds do not, as they may time out.
pub(crate) fn reporting_workers(guests: usize) -> usize {
    let own = WORKERS.iter().filter(|each| **each != Workload::LongHold);
    CLIENTS * own.count() + guests * GUEST_WORKERS.len()
}

/// Returns the IDs of a client process's guests. The ID `CLIENTS` belongs to the canaries.
pub(crate) fn guest_ids(client: usize, guests: usize) -> impl Iterator<Item = u64> {
    (CLIENTS as u64 + 1..)
        .take(guests)
        .skip(client)
        .step_by(CLIENTS)
}

/// Runs the workers until the parent process stops them. The guests are divided among the clients.
pub(crate) fn run(id: u64, options: &Options) {
    let client = Client::builder()
        .name(format!("client-{id}"))
        .retry_for(Duration::from_secs(2 * id))
        .on_log(|record| eprintln!("{} {record:?}", now()))
        .build()
        .expect("valid addresses");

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

        start(&format!("client {id}"), id, None, &WORKERS);
        let guests = &options.guests;
        let own = guests.iter().skip(id as usize).step_by(CLIENTS);
        for (id, (name, command)) in guest_ids(id as usize, guests.len()).zip(own) {
            start(name, id, Some(Guest::start(name, command)), &GUEST_WORKERS);
        }

        if options.is_strict() {
            for index in 0..calls::WORKERS {
                let worker = id * calls::WORKERS + index;
                let mut caller = Caller::new(worker, client.clone(), rng.fork());
                scope.spawn(move || {
                    while is_running() {
                        call(&Message::RecordCall(caller.call()));
                    }
                });
            }
        }
    });
}

/// Sends a message to the parent process and returns the reply.
fn call(message: &Message) -> Option<u64> {
    // Holding the lock until the reply arrives serializes the workers' calls.
    let mut output = std::io::stdout().lock();
    write_json(&mut output, message);

    let mut line = String::new();
    std::io::stdin().read_line(&mut line).expect("read stdin");
    serde_json::from_str(&line).expect("a reply")
}

fn is_running() -> bool {
    call(&Message::Continue).is_some()
}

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
            sleep(self.delay());
            let started = now();
            if self.round(workload).is_some() && workload != Workload::LongHold {
                let worker = name.clone();
                call(&Message::Progress { worker, started });
            }
        }
    }

    fn delay(&mut self) -> Duration {
        Duration::from_millis(self.rng.u64(..400))
    }

    /// Returns `None` if a lock was not acquired.
    fn round(&mut self, workload: Workload) -> Option<()> {
        match workload {
            Workload::Counter => {
                let mut hold = self.acquire(&[COUNTER_KEY], Mode::Exclusive)?;
                let token = hold.attempt.token()?;
                let value = call(&Message::Read { token });
                hold.hold_for(self.delay());

                // Write even if the lock is lost, so that only fencing protects the counter.
                hold.attempt.wrote = value.and_then(|value| {
                    call(&Message::Write {
                        token,
                        value: value + 1,
                    })
                });
            }
            Workload::ReadWrite => {
                let mode = [Mode::Exclusive, Mode::Shared, Mode::Shared][self.rng.usize(..3)];
                self.acquire(&["read-write"], mode)?.hold_for(self.delay());
            }
            Workload::Semaphore => {
                let (weight, limit) = PERMITS[self.rng.usize(..PERMITS.len())];
                self.acquire(&["semaphore"], Mode::Permit { weight, limit })?
                    .hold_for(2 * self.delay());
            }
            Workload::Set => {
                let mut keys = ["set-a", "set-b"];
                self.rng.shuffle(&mut keys);
                self.acquire(&keys, Mode::Exclusive)?.hold_for(self.delay());
            }
            Workload::Queue => self.queue()?,
            Workload::LongHold => self.long_hold()?,
        }

        Some(())
    }

    /// Holds a lock for long enough that an overlap can outlast the recovery from a fault.
    fn long_hold(&mut self) -> Option<()> {
        // The keys change over time, because every failover extends an unused grant.
        let key = format!("long-{}", now() / (3 * SECOND) + self.rng.u64(..3));
        let (attempt, request) = self.request_with_timeout(&key);
        let (request, reliable_for) = match self.rng.u8(..4) {
            0 => (request, SHORT_LEASE),
            1 => {
                let request = request.release_after_disconnect(SHORT_LEASE);
                (request.lease(LONG_LEASE), SHORT_LEASE)
            }
            _ => (request.lease(LONG_LEASE), LONG_LEASE),
        };

        let mut hold = Hold::new(attempt, request.block())?;
        hold.attempt.lease.as_mut()?.duration = reliable_for.as_nanos() as u64;

        let end = now() + self.rng.u64(..25 * SECOND);
        while now() < end && is_running() && hold.record_lease() {
            sleep(POLL_INTERVAL);
        }

        // A loser works until its lease ends. The other workers have moved on to other keys, so it
        // also plays the waiter that must not get the key meanwhile.
        while hold.attempt.lost.is_some() && now() < hold.attempt.lease?.valid_until && is_running()
        {
            let (attempt, request) = self.request_with_timeout(&key);
            drop(Hold::new(attempt, request.block()));
            sleep(POLL_INTERVAL);
        }
        Some(())
    }

    /// Queues a writer and then a reader behind a reader, in a known order (Clients 14). Either the
    /// holder releases and the writer must be next, or the writer cancels and the reader must join.
    fn queue(&mut self) -> Option<()> {
        let key = format!("queue-{}", self.id);
        let mut holder = self.acquire(&[&key], Mode::Shared)?;

        let (sender, results) = mpsc::channel();
        let waiters = [Mode::Exclusive, Mode::Shared].map(|mode| {
            let (mut attempt, request) = self.request(&[&key], mode);
            let sender = sender.clone();
            let handle = request.submit(move |result| {
                let _ = sender.send((mode, result));
            });
            attempt.sent = Some(now());
            (attempt, handle)
        });
        // `results` must end once both callbacks have run.
        drop(sender);
        let [(writer, writer_handle), (reader, _)] = waiters;

        holder.hold_for(2 * self.delay());
        let cancel = self.rng.bool();
        if cancel {
            writer_handle.cancel();
        } else {
            drop(holder);
        }

        let mut granted = true;
        for (mode, result) in results {
            let attempt = match mode {
                Mode::Exclusive if cancel && result.is_err() => {
                    Hold::of(writer.clone(), Err(Outcome::NotAcquired));
                    continue;
                }
                Mode::Exclusive => &writer,
                _ => &reader,
            };
            granted &= Hold::new(attempt.clone(), result).is_some();
        }

        granted.then_some(())
    }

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

        let attempt = Attempt {
            mode,
            ..Attempt::start(self.id, keys[0], Some(0))
        };
        let request = request.lease(SHORT_LEASE).keep_alive().wait(Duration::MAX);
        (attempt, request)
    }

    fn request_with_timeout(&mut self, key: &str) -> (Attempt, Acquire) {
        let (mut attempt, request) = self.request(&[key], Mode::Exclusive);
        let wait_ms = self.rng.u64(500..1500);
        attempt.wait_ms = Some(wait_ms);
        (attempt, request.wait(Duration::from_millis(wait_ms)))
    }

    fn acquire(&self, keys: &[&str], mode: Mode) -> Option<Hold> {
        let (attempt, request) = self.request(keys, mode);
        match &self.guest {
            Some(guest) => Hold::of(attempt, guest.acquire(self.index, keys, mode)),
            None => Hold::new(attempt, request.block()),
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
}

impl Hold {
    fn new(attempt: Attempt, result: Result<Lock, fairlock::Error>) -> Option<Hold> {
        let result = result.map(|lock| Box::new(lock) as Box<dyn Held>);
        Hold::of(attempt, result.map_err(|error| outcome(&Err(error))))
    }

    /// Completes an attempt. One that was not granted is added to the history at once.
    fn of(mut attempt: Attempt, result: Result<Box<dyn Held>, Outcome>) -> Option<Hold> {
        let lock = match result {
            Ok(lock) => lock,
            Err(outcome) => {
                attempt.complete(outcome);
                call(&Message::Record(Box::new(attempt)));
                return None;
            }
        };

        attempt.complete(Outcome::Granted(lock.tokens()[0].1));
        attempt.lease = Some(Lease {
            duration: lock.lease().as_nanos() as u64,
            valid_until: attempt.returned,
            last_held: attempt.invoked,
        });
        Some(Hold { lock, attempt })
    }

    /// Records how long the lease is valid (Leases 5), and returns whether the lock is held.
    fn record_lease(&mut self) -> bool {
        // Reading the clock first keeps the result conservative if the process is paused here.
        let at = now();
        let remaining = self.lock.remaining().as_nanos() as u64;
        if remaining > 0
            && let Some(lease) = &mut self.attempt.lease
        {
            lease.valid_until = lease.valid_until.max(at + remaining - lease.duration / 8);
            lease.last_held = at;
        }

        let reason = self.lock.lost_reason();
        // The last eighth of a long lease begins before that of `release_after_disconnect`.
        if let (Some(lease), Some(Expired | Unconfirmed)) = (&mut self.attempt.lease, reason) {
            lease.valid_until = lease.valid_until.min(now());
        }
        self.attempt.record_loss(reason);
        remaining > 0
    }

    /// Waits for `duration`, or until the lock is lost.
    fn hold_for(&mut self, mut duration: Duration) {
        while !duration.is_zero() && self.record_lease() {
            sleep(duration.min(POLL_INTERVAL));
            duration = duration.saturating_sub(POLL_INTERVAL);
        }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.record_lease();
        self.lock.release(&mut self.attempt);

        for (key, token) in self.lock.tokens() {
            call(&Message::Record(Box::new(Attempt {
                key,
                outcome: Outcome::Granted(token),
                ..self.attempt.clone()
            })));
        }
    }
}
