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

/// A request from a client. The reply is an `Option<u64>`.
#[derive(Serialize, Deserialize)]
pub(crate) enum Message {
    /// Adds an acquire and its release to the history.
    Record(Box<Attempt>),
    /// Records a call for the check of linearizability.
    RecordCall(Call),
    /// Asks whether to start another round. The reply is `None` to stop the worker.
    Continue,
    /// Reports when the worker's last successful round started.
    Progress { worker: String, started: Timestamp },
    /// Records the token at the counter, and returns the value unless the token is stale.
    Read { token: u64 },
    /// Sets the counter, and returns the value unless the token is stale.
    Write { token: u64, value: u64 },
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
    fn handle(&mut self, message: Message) -> Option<u64> {
        match message {
            Message::Record(attempt) => {
                self.record(*attempt);
                None
            }
            Message::RecordCall(call) => {
                write_json(&mut self.calls_file, &call);
                None
            }
            Message::Continue => (!self.stopping).then_some(0),
            Message::Progress { worker, started } => {
                self.progress.insert(worker, started);
                None
            }
            Message::Read { token } => {
                if token < self.highest_token {
                    return None;
                }
                self.highest_token = token;
                Some(self.counter)
            }
            Message::Write { token, value } => {
                if token != self.highest_token {
                    return None;
                }
                self.counter = value;
                Some(value)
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
        let Options { seed, guests, .. } = options;
        let create =
            |name: &str| File::create(std::env::temp_dir().join(name)).expect("create file");
        let state = Arc::new(Mutex::new(State {
            history: Vec::new(),
            history_file: create("history.jsonl"),
            calls_file: create("calls.jsonl"),
            progress: BTreeMap::new(),
            counter: 0,
            highest_token: 0,
            stopping: false,
        }));

        let spawn = |index: usize| {
            let prefix = prefix(index);
            let mut process = Command::new(&prefix[0])
                .args(&prefix[1..])
                .arg(std::env::current_exe().expect("executable path"))
                .args([format!("--client={index}"), format!("--seed={seed}")])
                .args(options.is_strict().then_some("--strict"))
                .args(
                    guests
                        .iter()
                        .map(|(name, command)| format!("--guest={name}={command}")),
                )
                .env("FAIRLOCK_SERVERS", servers)
                // Signals also reach the client's guests.
                .process_group(0)
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .stderr(create(&format!("client-{index}.log")))
                .spawn()
                .expect("spawn a client");

            let mut replies = process.stdin.take().expect("piped stream");
            let requests = BufReader::new(process.stdout.take().expect("piped stream"));
            let state = state.clone();
            std::thread::spawn(move || {
                for line in requests.lines().map_while(Result::ok) {
                    let message = serde_json::from_str(&line).expect("a message");
                    let reply = state.lock().expect("mutex is not poisoned").handle(message);
                    write_json(&mut replies, &reply);
                }
            });
            process
        };

        Clients {
            processes: (0..CLIENTS).map(spawn).collect(),
            reporting_workers: reporting_workers(guests.len()),
            state,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("mutex is not poisoned")
    }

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

    /// Lets the workers finish their rounds. Fails until all clients have exited.
    pub(crate) fn stop(&mut self) -> Result<(), String> {
        self.state().stopping = true;
        for (index, process) in self.processes.iter_mut().enumerate() {
            match process.try_wait().expect("child process") {
                Some(status) => assert!(status.success(), "client {index}: {status}"),
                None => return Err(format!("no progress: client {index} does not finish")),
            }
        }
        Ok(())
    }
}
