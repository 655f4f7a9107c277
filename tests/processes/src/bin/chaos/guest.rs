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
use std::process::{ChildStdin, Command, Stdio};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub(crate) struct Guest {
    input: Mutex<ChildStdin>,
    /// Receives the result of each pending operation.
    pending: Arc<Mutex<HashMap<String, Sender<String>>>>,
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

        let output = BufReader::new(driver.stdout.take().expect("piped stream"));
        let pending = guest.pending.clone();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                // `remaining` and `release` reveal a loss, so its notification is not needed.
                if let [_, op, result] = line.splitn(3, ' ').collect::<Vec<_>>()[..]
                    && !result.starts_with("lost ")
                {
                    let caller = pending.lock().expect("not poisoned").remove(op);
                    let _ = caller.expect("a pending call").send(result.to_owned());
                }
            }
            // Fail the calls that will get no result.
            pending.lock().expect("not poisoned").clear();
            driver.wait().expect("a child process");
        });

        let servers = std::env::var("FAIRLOCK_SERVERS").expect("the servers");
        let opened = guest.call("open", "c", &format!("servers={servers} name={name}"));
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

        let line = format!("1 {verb} {op} {arguments}\n");
        let mut input = self.input.lock().expect("not poisoned");
        input.write_all(line.as_bytes()).expect("a running driver");
        drop(input);

        result.recv().expect("the driver has exited")
    }

    /// Each worker has at most one lock, and names its operations after its number.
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
            let token = last_number(&lock.call("token", &format!(" {key}")));
            lock.tokens.push(((*key).to_owned(), token));
        }

        Ok(Box::new(lock))
    }
}

struct GuestLock {
    guest: Arc<Guest>,
    worker: usize,
    tokens: Vec<(String, u64)>,
}

impl GuestLock {
    fn call(&self, verb: &str, arguments: &str) -> String {
        let worker = self.worker;
        self.guest
            .call(verb, &format!("{worker}x"), &format!("{worker}{arguments}"))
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
        Duration::from_millis(last_number(&self.call("remaining", "")))
    }

    fn release(&self, attempt: &mut Attempt) {
        let invoked = now();
        let outcome = match self.call("release", "").as_str() {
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
