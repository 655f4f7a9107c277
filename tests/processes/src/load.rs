//! Workloads that run Rust and Python clients during faults and record their history.

use crate::history::{Attempt, Outcome, Release, now};
use fairlock::__internal::Block;
use fairlock::{Client, Error, ErrorKind, Lock};
use fairlock_test_support::{TIMEOUT, skip};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Exceeds any legitimate wait in these tests.
const LOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Outlasts every injected fault.
const LEASE: Duration = Duration::from_secs(20);
/// The clients' default `retry_for`.
pub const RETRY_FOR: Duration = Duration::from_secs(3);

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
        let started = Instant::now();
        let before = self.grants();

        while self.grants() < before + count {
            assert!(
                started.elapsed() < LOAD_TIMEOUT,
                "timed out waiting for grants"
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Waits until `clients` clients have each received `count` more grants. Use this between
    /// restarts, so that a client in reconnect backoff does not miss the server's entire uptime.
    pub fn wait_for_grants_per_client(&self, clients: usize, count: usize) {
        let started = Instant::now();
        let before = self.grants_per_client();
        let count_for = |grants: &BTreeMap<u64, usize>, client: u64| {
            grants.get(&client).copied().unwrap_or_default()
        };

        loop {
            let now = self.grants_per_client();
            let served = now
                .keys()
                .filter(|client| count_for(&now, **client) >= count_for(&before, **client) + count);
            if served.count() >= clients {
                return;
            }

            assert!(
                started.elapsed() < LOAD_TIMEOUT,
                "timed out waiting for grants to every client"
            );
            std::thread::sleep(Duration::from_millis(5));
        }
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
            let worker = Worker {
                client: client.clone(),
                id,
                own_key: format!("own-{id}-{thread}"),
                rng: fastrand::Rng::with_seed(id << 8 | thread as u64),
                recorder: self.recorder.clone(),
            };
            let stop = self.stop.clone();
            self.threads
                .push(std::thread::spawn(move || worker.run(&stop)));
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
        let started = Instant::now();
        for thread in self.threads.drain(..) {
            while !thread.is_finished() {
                assert!(started.elapsed() < LOAD_TIMEOUT, "a client is stuck");
                std::thread::sleep(Duration::from_millis(2));
            }
            thread.join().expect("client thread");
        }

        let mut history = self.recorder.take();
        if let Some(python) = self.python.take() {
            history.extend(python.finish());
        }
        history
    }
}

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
            // A tenth of the calls are try-acquires, a tenth have a short wait, three tenths have a
            // long one, and the rest wait without limit.
            let kind = self.rng.u64(..10);
            let key = match self.rng.u64(..2) {
                0 => self.own_key.clone(),
                _ => format!("shared-{}", self.rng.u64(..3)),
            };
            let wait_ms = match kind {
                0 => None,
                1 => Some(1 + self.rng.u64(..20)),
                2..=4 => Some(20_000),
                _ => Some(0),
            };

            let keep_alive = kind < 5;

            let attempt = self.acquire_and_release(key, wait_ms, keep_alive);
            self.recorder.add(attempt);
            std::thread::sleep(Duration::from_micros(self.rng.u64(..2000)));
        }
    }

    fn acquire_and_release(
        &mut self,
        key: String,
        wait_ms: Option<u64>,
        keep_alive: bool,
    ) -> Attempt {
        let mut attempt = Attempt::start(self.id, &key, wait_ms);
        let lock = match wait_ms {
            None => self.client.try_acquire(&key).lease(LEASE).block(),
            Some(wait) => {
                let mut acquire = self.client.acquire(&key).lease(LEASE);
                if keep_alive {
                    acquire = acquire.keep_alive();
                }
                let wait = Duration::from_millis(wait);
                acquire.wait(wait).block().map(Some)
            }
        };

        attempt.complete(outcome(&lock));
        if let Ok(Some(lock)) = lock {
            std::thread::sleep(Duration::from_micros(self.rng.u64(..1500)));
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
    /// The number of waiters that have not finished.
    pending: Arc<(Mutex<usize>, Condvar)>,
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
        let mut held = Attempt::start(id, key, Some(0));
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
            *self.pending.0.lock().expect("mutex is not poisoned") += 1;

            let sent = Arc::new(AtomicU64::new(0));
            let waiter = Waiter {
                attempt: Attempt::start(self.id, &self.key, Some(0)),
                sent: sent.clone(),
                recorder: self.recorder.clone(),
                pending: self.pending.clone(),
            };

            let acquire = self.client.acquire(&self.key).lease(LEASE);
            acquire.submit(move |result| waiter.complete(result));
            sent.store(now(), Ordering::Relaxed);
        }
    }

    /// Releases the lock, waits for the queue to drain, and returns the history.
    #[must_use]
    pub fn finish(mut self) -> Vec<Attempt> {
        release(&self.holder, &mut self.held);

        let (pending, done) = &*self.pending;
        let remaining = pending.lock().expect("mutex is not poisoned");
        let (remaining, waited) = done
            .wait_timeout_while(remaining, LOAD_TIMEOUT, |remaining| *remaining > 0)
            .expect("mutex is not poisoned");
        assert!(!waited.timed_out(), "{remaining} requests are stuck");

        let mut history = self.recorder.take();
        history.push(self.held);
        history
    }
}

/// A queued request.
struct Waiter {
    attempt: Attempt,
    /// When `submit` returned, or zero until then.
    sent: Arc<AtomicU64>,
    recorder: Recorder,
    pending: Arc<(Mutex<usize>, Condvar)>,
}

impl Waiter {
    fn complete(self, result: Result<Lock, Error>) {
        let result = result.map(Some);
        let mut attempt = self.attempt;
        attempt.complete(outcome(&result));
        // Zero if the callback ran before `submit` returned.
        attempt.sent = Some(self.sent.load(Ordering::Relaxed)).filter(|sent| *sent > 0);

        let Waiter {
            recorder, pending, ..
        } = self;
        let finish = move |attempt| {
            recorder.add(attempt);
            *pending.0.lock().expect("mutex is not poisoned") -= 1;
            pending.1.notify_all();
        };

        let Ok(Some(lock)) = result else {
            finish(attempt);
            return;
        };

        let invoked = now();
        lock.release().submit(move |outcome| {
            let release = Release {
                invoked,
                returned: now(),
                outcome: outcome.map_err(|error| format!("{error:?}")),
            };
            finish(Attempt {
                release: Some(release),
                ..attempt
            });
        });
    }
}

/// A process running `python/load.py`.
struct Python {
    process: Child,
    output: BufReader<ChildStdout>,
}

impl Python {
    /// Records a skip and returns `None` if the package is not installed. That is an error if
    /// `FAIRLOCK_TEST_PYTHON` is set, as it is by `tests/run`.
    fn start(servers: &[String], retry_for: Duration) -> Option<Python> {
        let configured = std::env::var_os("FAIRLOCK_TEST_PYTHON").map(PathBuf::from);
        let required = configured.is_some();
        let python = configured.or_else(default_interpreter)?;

        let works = Command::new(&python)
            .args(["-c", "import fairlock"])
            .stderr(Stdio::null())
            .status()
            .is_ok_and(|status| status.success());
        if !works {
            assert!(!required, "{} has no fairlock", python.display());
            skip(
                "Python clients: the package is not installed (bindings/python/test.sh --install)",
            );
            return None;
        }

        let script = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("python/load.py");
        let mut process = Command::new(python)
            .arg(script)
            .arg(servers.join(","))
            .arg(retry_for.as_secs_f64().to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("spawn Python");

        let mut output = BufReader::new(process.stdout.take().expect("piped stream"));
        let mut line = String::new();
        output.read_line(&mut line).expect("read stdout");
        assert_eq!(line, "working\n");
        Some(Python { process, output })
    }

    fn finish(mut self) -> Vec<Attempt> {
        let mut input = self.process.stdin.take().expect("piped stream");
        input.write_all(b"stop\n").expect("process is running");

        let history = self.output.by_ref().lines().map(|line| {
            let line = line.expect("read stdout");
            serde_json::from_str(&line).unwrap_or_else(|error| panic!("{error} in {line}"))
        });
        let history: Vec<Attempt> = history.collect();

        let started = Instant::now();
        let status = loop {
            if let Some(status) = self.process.try_wait().expect("child process") {
                break status;
            }
            assert!(
                started.elapsed() < TIMEOUT,
                "timed out waiting for Python to exit"
            );
            std::thread::sleep(Duration::from_millis(2));
        };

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

/// Returns the interpreter of the virtual environment that `bindings/python/test.sh` creates.
fn default_interpreter() -> Option<PathBuf> {
    let environment = std::env::var_os("FAIRLOCK_VENV").map(PathBuf::from);
    let environment = environment.or_else(|| {
        let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
        let home = || Some(PathBuf::from(std::env::var_os("HOME")?).join(".cache"));
        Some(cache.or_else(home)?.join("fairlock/venv"))
    })?;
    Some(environment.join("bin/python"))
}
