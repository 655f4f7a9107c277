//! A client in another language, controlled through its conformance driver.
//!
//! The times in the history are taken on this side of the pipe. The pipe's delay therefore makes
//! calls look longer and holds look shorter, so it cannot make two holds appear to overlap.
//!
//! `tests/conformance/README.md` describes the driver's commands and results.

use crate::workload::{Held, SHORT_LEASE};
use fairlock_processes::history::{Attempt, Mode, Outcome, Release, now};
use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdin, ChildStdout, Command, Stdio};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// A driver can serve many runs at once, but a guest needs only one.
const RUN_ID: u32 = 1;
/// The name of the operation that opens the client, as in the conformance tests.
const OPEN_OP: &str = "c";

/// The channel for the result of each pending operation, by the operation's name.
type Pending = Mutex<HashMap<String, Sender<String>>>;

/// A driver process with one client, which several workers share.
pub(crate) struct Guest {
    input: Mutex<ChildStdin>,
    pending: Arc<Pending>,
}

impl Guest {
    /// Starts a driver and opens its client. Dropping the guest stops the driver.
    pub(crate) fn start(name: &str, command: &str) -> Arc<Guest> {
        let words: Vec<_> = command.lines().collect();
        let mut driver = Command::new(words[0])
            .args(&words[1..])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("spawn a driver");
        let guest = Arc::new(Guest {
            input: Mutex::new(driver.stdin.take().expect("piped stream")),
            pending: Arc::default(),
        });

        let output = driver.stdout.take().expect("piped stream");
        let pending = guest.pending.clone();
        std::thread::spawn(move || {
            deliver_results(output, &pending);
            driver.wait().expect("a child process");
        });

        let servers = std::env::var("FAIRLOCK_SERVERS").expect("the servers");
        let opened = guest.call("open", OPEN_OP, &format!("servers={servers} name={name}"));
        assert_eq!(opened, "open");
        guest
    }

    /// Sends a command to the driver, and waits for the result of operation `op`.
    fn call(&self, verb: &str, op: &str, arguments: &str) -> String {
        let (sender, result) = mpsc::channel();
        self.pending
            .lock()
            .expect("not poisoned")
            .insert(op.to_owned(), sender);

        let line = format!("{RUN_ID} {verb} {op} {arguments}\n");
        let mut input = self.input.lock().expect("not poisoned");
        input.write_all(line.as_bytes()).expect("a running driver");
        drop(input);

        result.recv().expect("the driver has exited")
    }

    /// Acquires one key or a set, and waits without limit.
    ///
    /// A worker has at most one lock, so the worker's number is the name of the operation. Later
    /// commands refer to the lock by that name.
    pub(crate) fn acquire(
        self: &Arc<Self>,
        worker: usize,
        keys: &[&str],
        mode: Mode,
    ) -> Result<Box<dyn Held>, Outcome> {
        let verb = if keys.len() > 1 {
            "acquire_all"
        } else {
            "acquire"
        };
        let mode = match mode {
            Mode::Exclusive => String::new(),
            Mode::Shared => " shared".to_owned(),
            Mode::Permit { weight, limit } => format!(" weight={weight} limit={limit}"),
        };

        let list = keys.join(",");
        let lease = SHORT_LEASE.as_millis();
        let arguments = format!("{list} lease={lease} keep_alive{mode}");
        let result = self.call(verb, &worker.to_string(), &arguments);
        if !result.starts_with("granted ") {
            return Err(Outcome::Failed(rust_spelling(&result)));
        }

        let mut lock = GuestLock {
            guest: self.clone(),
            worker,
            tokens: Vec::new(),
        };
        for key in keys {
            let result = lock.call("token", &[*key]);
            lock.tokens.push(((*key).to_owned(), last_number(&result)));
        }

        Ok(Box::new(lock))
    }
}

/// Passes each result to its caller until the driver closes its output.
fn deliver_results(output: ChildStdout, pending: &Pending) {
    for line in BufReader::new(output).lines().map_while(Result::ok) {
        // Skip the first line, which is only `ready`.
        let words: Vec<&str> = line.splitn(3, ' ').collect();
        let [_run_id, op, result] = words[..] else {
            continue;
        };

        // `remaining` and `release` reveal a loss, so its notification is not needed.
        if result.starts_with("lost ") {
            continue;
        }

        let caller = pending.lock().expect("not poisoned").remove(op);
        let _ = caller.expect("a pending call").send(result.to_owned());
    }

    // Fail the calls that will get no result.
    pending.lock().expect("not poisoned").clear();
}

struct GuestLock {
    guest: Arc<Guest>,
    worker: usize,
    tokens: Vec<(String, u64)>,
}

impl GuestLock {
    /// Sends a command that names this lock, followed by `arguments`, and returns its result.
    fn call(&self, verb: &str, arguments: &[&str]) -> String {
        let lock = self.worker.to_string();
        let mut words = vec![lock.as_str()];
        words.extend_from_slice(arguments);

        // The suffix keeps this operation's name apart from the acquire's, which names the lock.
        let op = format!("{lock}x");
        self.guest.call(verb, &op, &words.join(" "))
    }
}

impl Held for GuestLock {
    fn tokens(&self) -> Vec<(String, u64)> {
        self.tokens.clone()
    }

    fn lease(&self) -> Duration {
        SHORT_LEASE
    }

    fn remaining(&self) -> Duration {
        Duration::from_millis(last_number(&self.call("remaining", &[])))
    }

    fn release(&self, attempt: &mut Attempt) {
        let invoked = now();
        let outcome = match self.call("release", &[]).as_str() {
            "released true" => Ok(true),
            "released false" => Ok(false),
            error => Err(rust_spelling(error)),
        };
        attempt.release = Some(Release {
            invoked,
            returned: now(),
            outcome,
        });
    }
}

/// Returns the number in a result such as `token 42`.
fn last_number(result: &str) -> u64 {
    let number = result.rsplit(' ').next().and_then(|word| word.parse().ok());
    number.unwrap_or_else(|| panic!("expected a number, got {result:?}"))
}

/// Converts `error lock_lost taken` to `ErrorLockLostTaken`, in which the checker finds the kind.
fn rust_spelling(error: &str) -> String {
    let words = error
        .split([' ', '_'])
        .filter_map(|word| word.split_at_checked(1));
    words
        .map(|(first, rest)| first.to_uppercase() + rest)
        .collect()
}
