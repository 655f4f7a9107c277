//! Workloads that run Rust and Python clients during faults and record their history.

use crate::history::{Attempt, Outcome, Release, SHORT_WAIT_MS, Timestamp, now};
use fairlock::__internal::Block;
use fairlock::{Client, Error, ErrorKind, Lock};
use fairlock_test_support::{skip, wait_for};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Exceeds any legitimate wait in these tests.
const LOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Outlasts every injected fault.
const LEASE: Duration = Duration::from_secs(20);
/// The clients' default `retry_for`.
pub const RETRY_FOR: Duration = Duration::from_secs(3);

/// The pause between two polls, which avoids a busy loop.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The number of keys that all workers compete for. `python/load.py` uses the same ones.
const SHARED_KEYS: u64 = 3;
/// A wait limit that outlasts every injected fault, in milliseconds.
const LONG_WAIT_MS: u64 = 20_000;
/// The value of [`Attempt::wait_ms`] for a wait without limit.
const UNLIMITED_WAIT: u64 = 0;
/// The limits of a worker's hold and of its pause between calls, in microseconds. The values are
/// arbitrary, but short enough to keep the shared keys contended.
const MAX_HOLD_MICROS: u64 = 1500;
const MAX_PAUSE_MICROS: u64 = 2000;

/// Polls until `condition` holds, for at most [`LOAD_TIMEOUT`].
#[track_caller]
fn wait_until(what: &str, condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(
            started.elapsed() < LOAD_TIMEOUT,
            "timed out waiting for {what}"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// A shared history of calls.
#[derive(Clone, Default)]
pub struct Recorder(Arc<Mutex<Vec<Attempt>>>);

impl Recorder {
    /// Records a completed call.
    pub fn add(&self, attempt: Attempt) {
        self.0.lock().expect("mutex is not poisoned").push(attempt);
    }

    /// Removes and returns the history.
    #[must_use]
    pub fn take(&self) -> Vec<Attempt> {
        std::mem::take(&mut self.0.lock().expect("mutex is not poisoned"))
    }

    /// Returns the number of grants so far.
    #[must_use]
    pub fn grants(&self) -> usize {
        let attempts = self.0.lock().expect("mutex is not poisoned");
        let granted = |attempt: &&Attempt| matches!(attempt.outcome, Outcome::Granted(_));
        attempts.iter().filter(granted).count()
    }

    /// Waits for `count` more grants.
    pub fn wait_for_grants(&self, count: usize) {
        let target = self.grants() + count;
        wait_until("grants", || self.grants() >= target);
    }

    /// Waits until `clients` clients have each received `count` more grants. Use this between
    /// restarts, so that a client in reconnect backoff does not miss the server's entire uptime.
    pub fn wait_for_grants_per_client(&self, clients: usize, count: usize) {
        let before = self.grants_per_client();
        let target = |client: &u64| before.get(client).copied().unwrap_or(0) + count;

        wait_until("grants to every client", || {
            let grants = self.grants_per_client();
            let served = grants
                .iter()
                .filter(|&(client, &total)| total >= target(client));
            served.count() >= clients
        });
    }

    fn grants_per_client(&self) -> BTreeMap<u64, usize> {
        let mut grants = BTreeMap::new();
        for attempt in self.0.lock().expect("mutex is not poisoned").iter() {
            if matches!(attempt.outcome, Outcome::Granted(_)) {
                *grants.entry(attempt.client).or_default() += 1;
            }
        }
        grants
    }
}

fn client(servers: Vec<String>, retry_for: Duration) -> Client {
    let client = Client::builder().servers(servers).retry_for(retry_for);
    client.build().expect("valid addresses")
}

fn next_client_id() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Threads that continuously acquire and release locks.
pub struct Load {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
    recorder: Recorder,
    retry_for: Duration,
    python: Option<Python>,
}

impl Load {
    /// Starts `clients` Rust clients with `threads` threads each, on shared and private keys.
    #[must_use]
    pub fn start(servers: &[String], clients: usize, threads: usize) -> Load {
        Load::start_with_retry(servers, clients, threads, RETRY_FOR)
    }

    /// Like [`Load::start`], with clients that retry for `retry_for` if no server is reachable.
    #[must_use]
    pub fn start_with_retry(
        servers: &[String],
        clients: usize,
        threads: usize,
        retry_for: Duration,
    ) -> Load {
        let mut load = Load {
            stop: Arc::default(),
            threads: Vec::new(),
            recorder: Recorder::default(),
            retry_for,
            python: None,
        };

        for number in 0..clients {
            // Give each client a different first server.
            let mut servers = servers.to_vec();
            let shift = number % servers.len();
            servers.rotate_left(shift);
            load.add_client(&client(servers, retry_for), threads);
        }
        load
    }

    /// Starts `threads` more threads that use `client`.
    pub fn add_client(&mut self, client: &Client, threads: usize) {
        // A short wait would fail if it expired before the first connection was established.
        client.connected().block().expect("server is reachable");

        let id = next_client_id();
        for thread in 0..threads {
            // Each worker has its own sequence, as long as a client has at most 256 threads.
            let seed = (id << 8) | thread as u64;
            let worker = Worker {
                client: client.clone(),
                id,
                own_key: format!("own-{id}-{thread}"),
                rng: fastrand::Rng::with_seed(seed),
                recorder: self.recorder.clone(),
            };
            let stop = self.stop.clone();
            let handle = std::thread::spawn(move || worker.run(&stop));
            self.threads.push(handle);
        }
    }

    /// Adds Python clients if the package is installed.
    #[must_use]
    pub fn with_python(mut self, servers: &[String]) -> Load {
        self.python = Python::start(servers, self.retry_for);
        self
    }

    /// Returns the history of the Rust clients.
    #[must_use]
    pub fn recorder(&self) -> &Recorder {
        &self.recorder
    }

    /// Stops all clients and returns their combined history.
    #[must_use]
    pub fn finish(mut self) -> Vec<Attempt> {
        self.stop.store(true, Ordering::Relaxed);
        wait_until("the clients to stop", || {
            self.threads.iter().all(JoinHandle::is_finished)
        });
        for thread in self.threads.drain(..) {
            thread.join().expect("client thread");
        }

        let mut history = self.recorder.take();
        if let Some(python) = self.python {
            history.extend(python.finish());
        }
        history
    }
}

/// A thread of a [`Load`].
struct Worker {
    client: Client,
    id: u64,
    own_key: String,
    rng: fastrand::Rng,
    recorder: Recorder,
}

impl Worker {
    fn run(mut self, stop: &AtomicBool) {
        while !stop.load(Ordering::Relaxed) {
            let tenth = self.rng.u64(..10);
            let key = self.random_key();
            // Of ten calls, one is a try-acquire, one has a short wait, three have a long one, and
            // five wait without limit.
            let wait_ms = match tenth {
                0 => None,
                1 => Some(1 + self.rng.u64(..SHORT_WAIT_MS)),
                2..=4 => Some(LONG_WAIT_MS),
                _ => Some(UNLIMITED_WAIT),
            };

            let attempt = self.acquire_and_release(key, wait_ms);
            self.recorder.add(attempt);
            self.sleep_up_to(MAX_PAUSE_MICROS);
        }
    }

    /// Returns the worker's own key or a shared one, with equal probability.
    fn random_key(&mut self) -> String {
        match self.rng.u64(..2) {
            0 => self.own_key.clone(),
            _ => format!("shared-{}", self.rng.u64(..SHARED_KEYS)),
        }
    }

    fn sleep_up_to(&mut self, micros: u64) {
        std::thread::sleep(Duration::from_micros(self.rng.u64(..micros)));
    }

    /// Makes one call. `wait_ms` has the meaning of [`Attempt::wait_ms`].
    fn acquire_and_release(&mut self, key: String, wait_ms: Option<u64>) -> Attempt {
        let mut attempt = Attempt::start(self.id, &key, wait_ms);
        let lock = match wait_ms {
            None => self.client.try_acquire(&key).lease(LEASE).block(),
            Some(wait) => {
                let mut acquire = self.client.acquire(&key).lease(LEASE);
                // To cover both kinds of lock, only those with a limited wait are renewed.
                if wait != UNLIMITED_WAIT {
                    acquire = acquire.keep_alive();
                }
                let wait = Duration::from_millis(wait);
                acquire.wait(wait).block().map(Some)
            }
        };

        attempt.complete(outcome(&lock));
        if let Ok(Some(lock)) = lock {
            self.sleep_up_to(MAX_HOLD_MICROS);
            release(&lock, &mut attempt);
        }
        attempt
    }
}

/// Releases a lock, and records the release and any earlier loss.
pub fn release(lock: &Lock, attempt: &mut Attempt) {
    attempt.record_loss(lock.lost_reason());
    attempt.release_with(|| lock.release().block());
}

/// Classifies the result of an acquire call.
#[must_use]
pub fn outcome(result: &Result<Option<Lock>, Error>) -> Outcome {
    match result {
        Ok(Some(lock)) => Outcome::Granted(lock.token().get()),
        Ok(None) => Outcome::NotAcquired,
        Err(error) if *error.kind() == ErrorKind::WaitTimeout => Outcome::NotAcquired,
        Err(error) => Outcome::Failed(format!("{error:?}")),
    }
}

/// A lock that is held across a fault, with a queue of waiters from the same client. Each waiter
/// releases the lock as soon as it is granted.
pub struct LockQueue {
    client: Client,
    id: u64,
    key: String,
    holder: Lock,
    held: Attempt,
    recorder: Recorder,
    pending: Arc<Pending>,
}

impl LockQueue {
    /// Acquires the key.
    #[must_use]
    pub fn hold(servers: &[String], key: &str, lease: Duration) -> LockQueue {
        LockQueue::hold_with_retry(servers, key, lease, RETRY_FOR)
    }

    /// Like [`LockQueue::hold`], retrying for `retry_for` if no server is reachable.
    #[must_use]
    pub fn hold_with_retry(
        servers: &[String],
        key: &str,
        lease: Duration,
        retry_for: Duration,
    ) -> LockQueue {
        let client = client(servers.to_vec(), retry_for);
        let id = next_client_id();
        let mut held = Attempt::start(id, key, Some(UNLIMITED_WAIT));
        let acquire = client.acquire(key).lease(lease).keep_alive();
        let holder = acquire.block().expect("the key is free");
        held.complete(Outcome::Granted(holder.token().get()));

        LockQueue {
            client,
            id,
            key: key.to_owned(),
            holder,
            held,
            recorder: Recorder::default(),
            pending: Arc::default(),
        }
    }

    /// Adds `count` waiters.
    pub fn enqueue(&self, count: usize) {
        for _ in 0..count {
            self.pending.add();

            let sent = Arc::new(OnceLock::new());
            let waiter = Waiter {
                attempt: Attempt::start(self.id, &self.key, Some(UNLIMITED_WAIT)),
                sent: sent.clone(),
                recorder: self.recorder.clone(),
                pending: self.pending.clone(),
            };

            let acquire = self.client.acquire(&self.key).lease(LEASE);
            acquire.submit(move |result| waiter.complete(result));
            sent.set(now()).expect("set only here");
        }
    }

    /// Releases the lock, waits for the queue to drain, and returns the history.
    #[must_use]
    pub fn finish(mut self) -> Vec<Attempt> {
        release(&self.holder, &mut self.held);
        self.pending.wait_until_finished();

        let mut history = self.recorder.take();
        history.push(self.held);
        history
    }
}

/// Counts the waiters that have not finished.
#[derive(Default)]
struct Pending {
    count: Mutex<usize>,
    decreased: Condvar,
}

impl Pending {
    fn add(&self) {
        *self.count.lock().expect("mutex is not poisoned") += 1;
    }

    fn remove(&self) {
        *self.count.lock().expect("mutex is not poisoned") -= 1;
        self.decreased.notify_all();
    }

    fn wait_until_finished(&self) {
        let count = self.count.lock().expect("mutex is not poisoned");
        let (count, waited) = self
            .decreased
            .wait_timeout_while(count, LOAD_TIMEOUT, |count| *count > 0)
            .expect("mutex is not poisoned");
        assert!(!waited.timed_out(), "{count} requests are stuck");
    }
}

/// A queued request.
struct Waiter {
    attempt: Attempt,
    /// When `submit` returned. The callback can run before that.
    sent: Arc<OnceLock<Timestamp>>,
    recorder: Recorder,
    pending: Arc<Pending>,
}

impl Waiter {
    /// Records the result of the acquire, and releases the lock. Waiting for the release would
    /// delay the client's other callbacks, so a second callback records it.
    fn complete(mut self, result: Result<Lock, Error>) {
        let result = result.map(Some);
        self.attempt.complete(outcome(&result));
        self.attempt.sent = self.sent.get().copied();

        let Ok(Some(lock)) = result else {
            self.finish();
            return;
        };

        let invoked = now();
        lock.release().submit(move |outcome| {
            self.attempt.release = Some(Release {
                invoked,
                returned: now(),
                outcome: outcome.map_err(|error| format!("{error:?}")),
            });
            self.finish();
        });
    }

    fn finish(self) {
        self.recorder.add(self.attempt);
        self.pending.remove();
    }
}

/// A process running `python/load.py`.
struct Python {
    process: Child,
    output: BufReader<ChildStdout>,
}

impl Python {
    /// Starts the clients. Records a skip and returns `None` if the package is not installed.
    fn start(servers: &[String], retry_for: Duration) -> Option<Python> {
        let Some(python) = find_interpreter() else {
            skip(
                "Python clients: the package is not installed (bindings/python/test.sh --install)",
            );
            return None;
        };

        let script = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("python/load.py");
        let mut process = Command::new(python)
            .arg(script)
            .arg(servers.join(","))
            .arg(retry_for.as_secs_f64().to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("spawn Python");

        // The script prints this line once it has started its workers.
        let mut output = BufReader::new(process.stdout.take().expect("piped stream"));
        let mut line = String::new();
        output.read_line(&mut line).expect("read stdout");
        assert_eq!(line, "working\n");
        Some(Python { process, output })
    }

    /// Stops the clients, and returns the history that they print.
    fn finish(mut self) -> Vec<Attempt> {
        let mut input = self.process.stdin.take().expect("piped stream");
        input.write_all(b"stop\n").expect("process is running");

        let history = self.output.by_ref().lines().map(|line| {
            let line = line.expect("read stdout");
            serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error} in {line}"))
        });
        let history: Vec<Attempt> = history.collect();

        let status = wait_for("Python to exit", || {
            self.process.try_wait().expect("child process")
        });
        assert!(status.success(), "{status}");
        history
    }
}

impl Drop for Python {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns an interpreter that has the package.
///
/// Panics if `FAIRLOCK_TEST_PYTHON`, which `tests/run` sets, names one that does not.
fn find_interpreter() -> Option<PathBuf> {
    let Some(python) = std::env::var_os("FAIRLOCK_TEST_PYTHON").map(PathBuf::from) else {
        return default_interpreter().filter(|python| has_package(python));
    };
    assert!(has_package(&python), "{} has no fairlock", python.display());
    Some(python)
}

fn has_package(python: &Path) -> bool {
    Command::new(python)
        .args(["-c", "import fairlock"])
        .stderr(Stdio::null())
        .status()
        .is_ok_and(|status| status.success())
}

/// Returns the interpreter of the virtual environment that `bindings/python/test.sh` creates.
fn default_interpreter() -> Option<PathBuf> {
    let path_in = |variable: &str| std::env::var_os(variable).map(PathBuf::from);
    if let Some(environment) = path_in("FAIRLOCK_VENV") {
        return Some(environment.join("bin/python"));
    }

    let cache = match path_in("XDG_CACHE_HOME") {
        Some(cache) => cache,
        None => path_in("HOME")?.join(".cache"),
    };
    Some(cache.join("fairlock/venv/bin/python"))
}
