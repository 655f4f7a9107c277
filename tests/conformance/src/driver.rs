//! Driver processes. A driver reads commands from stdin, calls one language's client API and prints
//! the results. It serves many runs at once, so each line starts with a run ID.

use crate::server::{Event, EventKind};
use fairlock_test_support::clean_command;
use rustix::process::{Pid, Signal, kill_process};
use std::collections::HashMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, ChildStdin, Stdio};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::{Duration, Instant};

/// Maximum time to wait for a driver to print `ready`.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// The driver process is no longer running.
#[derive(Debug)]
pub(crate) struct Exited;

/// Controls the client under test. The runner's own tests use a fake implementation.
pub(crate) trait Driver {
    /// Routes the results of a run to `events`.
    fn attach(&self, run_id: u64, events: Sender<Event>) -> Result<(), Exited>;
    /// Sends one command line.
    fn send(&self, run_id: u64, command: &str);
    /// Stops or continues the driver, with all its runs.
    fn set_paused(&self, paused: bool);
    /// Finishes a run and closes its client.
    fn detach(&self, run_id: u64);
}

/// A driver child process, killed on drop.
#[derive(Debug)]
pub(crate) struct DriverProcess {
    child: Mutex<Child>,
    input: Mutex<ChildStdin>,
    shared: Arc<Shared>,
}

/// The state that the threads reading the driver's output also use.
#[derive(Debug, Default)]
struct Shared {
    /// The event channel of each run. `None` after the process has exited.
    runs: Mutex<Option<HashMap<u64, Sender<Event>>>>,
    /// Set when the driver prints `ready` or exits.
    ready: Mutex<bool>,
    ready_changed: Condvar,
    stderr: Mutex<String>,
}

impl DriverProcess {
    /// Spawns the process and waits until it is ready.
    pub(crate) fn start(command: &[String]) -> Result<DriverProcess, String> {
        let (program, arguments) = command.split_first().ok_or("driver command is empty")?;
        let mut child = clean_command(program, arguments)
            .stdin(Stdio::piped())
            .spawn()
            .map_err(|error| format!("{program}: {error}"))?;
        let input = child.stdin.take().expect("stdio is piped");
        let output = child.stdout.take().expect("stdio is piped");
        let stderr = child.stderr.take().expect("stdio is piped");

        let shared = Arc::new(Shared {
            runs: Mutex::new(Some(HashMap::new())),
            ..Shared::default()
        });

        let stderr_reader = thread::spawn({
            let shared = shared.clone();
            move || shared.collect_stderr(stderr)
        });
        thread::spawn({
            let shared = shared.clone();
            move || {
                shared.route_results(BufReader::new(output));
                // `notify_exit` reports the whole of stderr.
                let _ = stderr_reader.join();
                shared.notify_exit();
            }
        });

        shared.wait_until_ready();
        Ok(DriverProcess {
            child: Mutex::new(child),
            input: Mutex::new(input),
            shared,
        })
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.shared.runs.lock().expect("mutex poisoned").is_some()
    }
}

impl Driver for DriverProcess {
    fn attach(&self, run_id: u64, events: Sender<Event>) -> Result<(), Exited> {
        let mut runs = self.shared.runs.lock().expect("mutex poisoned");
        let runs = runs.as_mut().ok_or(Exited)?;
        runs.insert(run_id, events);
        Ok(())
    }

    fn send(&self, run_id: u64, command: &str) {
        let mut input = self.input.lock().expect("mutex poisoned");
        // A dead driver is reported to each run as `DriverExited`.
        let _ = writeln!(input, "{run_id} {command}");
    }

    fn set_paused(&self, paused: bool) {
        let pid = Pid::from_child(&self.child.lock().expect("mutex poisoned"));
        // A dead driver is reported to each run as `DriverExited`.
        let _ = kill_process(pid, if paused { Signal::STOP } else { Signal::CONT });
    }

    fn detach(&self, run_id: u64) {
        self.send(run_id, "end");
        if let Some(runs) = &mut *self.shared.runs.lock().expect("mutex poisoned") {
            runs.remove(&run_id);
        }
    }
}

impl Drop for DriverProcess {
    fn drop(&mut self) {
        let mut child = self.child.lock().expect("mutex poisoned");
        let _ = child.kill();
        let _ = child.wait();
    }
}

impl Shared {
    /// Waits for `ready` or process exit, so that startup time does not count against a scenario.
    ///
    /// A timeout is not an error here, because the scenario then fails to create its client.
    fn wait_until_ready(&self) {
        let guard = self.ready.lock().expect("mutex poisoned");
        let waited = self
            .ready_changed
            .wait_timeout_while(guard, STARTUP_TIMEOUT, |ready| !*ready);
        drop(waited.expect("mutex poisoned"));
    }

    fn set_ready(&self) {
        *self.ready.lock().expect("mutex poisoned") = true;
        self.ready_changed.notify_all();
    }

    /// Handles the driver's output until it closes its stdout.
    fn route_results(&self, output: impl BufRead) {
        for line in output.lines().map_while(Result::ok) {
            if line == "ready" {
                self.set_ready();
            } else {
                self.route_result(&line);
            }
        }
    }

    /// Forwards a line `RUN_ID OP TEXT` to its run. Drops any other output, and the results of runs
    /// that have finished.
    fn route_result(&self, line: &str) {
        let at = Instant::now();

        let words: Vec<&str> = line.splitn(3, ' ').collect();
        let [run_id, op, text] = words[..] else {
            return;
        };
        let Ok(run_id) = run_id.parse::<u64>() else {
            return;
        };

        let runs = self.runs.lock().expect("mutex poisoned");
        if let Some(events) = runs.as_ref().and_then(|runs| runs.get(&run_id)) {
            let kind = EventKind::Result {
                op: op.to_owned(),
                text: text.to_owned(),
            };
            let _ = events.send(Event { at, kind });
        }
    }

    fn collect_stderr(&self, stderr: impl Read) {
        for line in BufReader::new(stderr).lines().map_while(Result::ok) {
            let mut text = self.stderr.lock().expect("mutex poisoned");
            text.push_str(&line);
            text.push('\n');
        }
    }

    /// Sends the exited driver's stderr to every attached run.
    fn notify_exit(&self) {
        self.set_ready();

        let runs = self.runs.lock().expect("mutex poisoned").take();
        let reason = self.stderr.lock().expect("mutex poisoned").clone();
        for events in runs.into_iter().flat_map(HashMap::into_values) {
            let kind = EventKind::DriverExited {
                reason: reason.clone(),
            };
            let _ = events.send(Event {
                at: Instant::now(),
                kind,
            });
        }
    }
}
