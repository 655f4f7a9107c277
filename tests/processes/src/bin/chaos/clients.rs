//! Controls the client processes, collects their history and serves the fenced counter.
//!
//! Clients send JSON lines on stdout and read the replies on stdin, so partitions never separate
//! them from the counter.

use crate::Options;
use crate::calls::Call;
use crate::workload::reporting_workers;
use fairlock_processes::history::{Attempt, Timestamp};
use rustix::process::{Pid, Signal, kill_process_group};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard};

/// The number of client processes.
pub(crate) const CLIENTS: usize = 3;

/// A request from a client.
#[derive(Serialize, Deserialize)]
pub(crate) enum Message {
    /// Adds an acquire and its release to the history.
    Record(Box<Attempt>),
    /// Records a call for the check of linearizability.
    RecordCall(Call),
    /// Asks whether to start another round. The reply is `Ok` or `Stop`.
    Continue,
    /// Reports when the worker's last successful round started.
    Progress { worker: String, started: Timestamp },
    /// Records the token at the counter, and returns the value unless the token is stale.
    Read { token: u64 },
    /// Sets the counter, and returns the value unless the token is stale.
    Write { token: u64, value: u64 },
}

/// The reply to a [`Message`].
#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    Ok,
    /// The worker must not start another round.
    Stop,
    /// The value of the counter.
    Value(u64),
    /// The counter has refused the token.
    Stale,
}

impl Reply {
    /// Returns the value of the counter, unless the token was stale.
    pub(crate) fn value(self) -> Option<u64> {
        match self {
            Reply::Value(value) => Some(value),
            Reply::Ok | Reply::Stop | Reply::Stale => None,
        }
    }
}

/// The state that the threads serving the clients share.
struct State {
    history: Vec<Attempt>,
    history_file: File,
    calls_file: File,
    /// When each worker's last successful round started.
    progress: BTreeMap<String, Timestamp>,
    counter: u64,
    /// The highest token that has read the counter. Only that token may write it.
    highest_token: u64,
    stopping: bool,
}

impl State {
    /// Handles a client's message, and returns the reply.
    fn handle(&mut self, message: Message) -> Reply {
        match message {
            Message::Record(attempt) => {
                self.record(*attempt);
                Reply::Ok
            }
            Message::RecordCall(call) => {
                write_json(&mut self.calls_file, &call);
                Reply::Ok
            }
            Message::Continue if self.stopping => Reply::Stop,
            Message::Continue => Reply::Ok,
            Message::Progress { worker, started } => {
                self.progress.insert(worker, started);
                Reply::Ok
            }
            Message::Read { token } if token < self.highest_token => Reply::Stale,
            Message::Read { token } => {
                self.highest_token = token;
                Reply::Value(self.counter)
            }
            Message::Write { token, .. } if token != self.highest_token => Reply::Stale,
            Message::Write { value, .. } => {
                self.counter = value;
                Reply::Value(value)
            }
        }
    }

    fn record(&mut self, attempt: Attempt) {
        write_json(&mut self.history_file, &attempt);
        self.history.push(attempt);
    }
}

pub(crate) fn write_json(output: &mut impl Write, value: &impl Serialize) {
    let line = serde_json::to_string(value).expect("encode JSON") + "\n";
    output.write_all(line.as_bytes()).expect("write JSON");
}

/// The client processes, each of which runs [`workload::run`](crate::workload::run).
pub(crate) struct Clients {
    processes: Vec<Child>,
    reporting_workers: usize,
    state: Arc<Mutex<State>>,
}

impl Clients {
    /// Starts each client under the wrapper command that `prefix` returns for it.
    pub(crate) fn start(
        servers: &str,
        options: &Options,
        prefix: impl Fn(usize) -> Vec<String>,
    ) -> Clients {
        let state = Arc::new(Mutex::new(State {
            history: Vec::new(),
            history_file: create_file("history.jsonl"),
            calls_file: create_file("calls.jsonl"),
            progress: BTreeMap::new(),
            counter: 0,
            highest_token: 0,
            stopping: false,
        }));

        let mut processes = Vec::new();
        for index in 0..CLIENTS {
            let mut process = spawn_client(index, &prefix(index), servers, options);
            serve_client(&mut process, Arc::clone(&state));
            processes.push(process);
        }

        Clients {
            processes,
            reporting_workers: reporting_workers(options.guests.len()),
            state,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("mutex is not poisoned")
    }

    /// Sends a signal to a client and its guests.
    pub(crate) fn signal(&self, index: usize, signal: Signal) {
        kill_process_group(Pid::from_child(&self.processes[index]), signal)
            .expect("process is running");
    }

    pub(crate) fn record(&self, attempt: Attempt) {
        self.state().record(attempt);
    }

    pub(crate) fn history(&self) -> Vec<Attempt> {
        self.state().history.clone()
    }

    /// Fails unless every worker with short holds has started and completed a round after `since`.
    pub(crate) fn check_progress(&self, since: Timestamp) -> Result<(), String> {
        let progress = &self.state().progress;
        if progress.len() < self.reporting_workers {
            return Err(format!(
                "no progress: only {:?} have started",
                progress.keys()
            ));
        }

        match progress.iter().find(|(_, started)| **started < since) {
            Some((worker, _)) => Err(format!("no progress: {worker}")),
            None => Ok(()),
        }
    }

    /// Tells the workers to stop after their current rounds.
    pub(crate) fn stop(&self) {
        self.state().stopping = true;
    }

    /// Fails while a client is running. Panics if one has exited with an error.
    pub(crate) fn check_exited(&mut self) -> Result<(), String> {
        for (index, process) in self.processes.iter_mut().enumerate() {
            match process.try_wait().expect("child process") {
                Some(status) => assert!(status.success(), "client {index}: {status}"),
                None => return Err(format!("no progress: client {index} does not finish")),
            }
        }
        Ok(())
    }
}

/// Runs this program as a client, under the wrapper command `prefix`.
fn spawn_client(index: usize, prefix: &[String], servers: &str, options: &Options) -> Child {
    let mut command = Command::new(&prefix[0]);
    command
        .args(&prefix[1..])
        .arg(std::env::current_exe().expect("executable path"))
        .arg(format!("--client={index}"))
        .arg(format!("--seed={}", options.seed));
    if options.is_strict() {
        command.arg("--strict");
    }
    for (name, driver) in &options.guests {
        command.arg(format!("--guest={name}={driver}"));
    }

    command
        .env("FAIRLOCK_SERVERS", servers)
        // In a group of its own, the client can be paused together with its guests.
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(create_file(&format!("client-{index}.log")))
        .spawn()
        .expect("spawn a client")
}

/// Starts a thread that answers a client's messages until the client exits.
fn serve_client(process: &mut Child, state: Arc<Mutex<State>>) {
    let requests = BufReader::new(process.stdout.take().expect("piped stream"));
    let mut replies = process.stdin.take().expect("piped stream");

    std::thread::spawn(move || {
        for line in requests.lines().map_while(Result::ok) {
            let message = serde_json::from_str(&line).expect("a message");
            let reply = state.lock().expect("mutex is not poisoned").handle(message);
            write_json(&mut replies, &reply);
        }
    });
}

/// Creates a file in the run's directory.
pub(crate) fn create_file(name: &str) -> File {
    File::create(std::env::temp_dir().join(name)).expect("create file")
}
