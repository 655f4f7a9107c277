//! Executes a scenario's steps in order and stops at the first failure.
//!
//! Events are queued per connection, per operation and per node. Order matters only within a queue,
//! unless a step has a time window.

mod actions;
mod events;
mod expect;
mod resolve;
#[cfg(test)]
mod tests;

use crate::driver::Driver;
use crate::pattern::Bindings;
use crate::scenario::{Action, Scenario, Step, Window};
use crate::server::{Event, MockServer};
use crate::stream::Certificates;
use StepError::{Failed, Late};
use std::cell::OnceCell;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

// The durations below are empirical margins.

/// Timeout of an expectation without a time window.
const STEP_TIMEOUT: Duration = Duration::from_secs(6);

/// Tolerance for early events, because timestamps are taken on different threads.
const EARLY_TOLERANCE: Duration = Duration::from_millis(40);

/// Time for the client to process the last handshake reply before its first command.
const HANDSHAKE_DELAY: Duration = Duration::from_millis(60);

/// How long to watch for unexpected events after the last step.
const FINAL_QUIET_PERIOD: Duration = Duration::from_millis(60);

/// The result of a run.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    /// The expectations that were met, in order.
    pub(crate) trace: Vec<String>,
    pub(crate) failure: Option<Failure>,
    /// The timestamped log of all steps and traffic.
    pub(crate) log: Vec<String>,
    /// Whether a step finished so long after it was due that the client's timers or a race could
    /// have changed what followed.
    pub(crate) lagged: bool,
    /// Whether the driver process exited.
    pub(crate) driver_exited: bool,
}

impl Outcome {
    /// Returns whether the run failed and timing can explain that. Starvation can cause any
    /// difference in behaviour, such as a retransmission, but it cannot crash the driver.
    pub(crate) fn is_inconclusive(&self, starved: bool) -> bool {
        let failure = self.failure.as_ref();
        !self.driver_exited && failure.is_some_and(|failure| failure.late || starved)
    }
}

/// A failed step.
#[derive(Debug)]
pub(crate) struct Failure {
    /// The step's index, or the number of steps for an unexpected event after the last one.
    pub(crate) step: usize,
    pub(crate) reason: String,
    /// Whether the expected event arrived, but after its time window.
    pub(crate) late: bool,
}

enum StepError {
    Failed(String),
    /// The expected event arrived, but after its time window.
    Late(String),
}

/// The state of one run.
struct Executor<'a> {
    driver: &'a dyn Driver,
    run_id: u64,
    /// Extends the end of every time window.
    slack: Duration,
    events: Receiver<Event>,
    server: MockServer,
    nodes: Vec<Node>,
    connections: Vec<ConnectionState>,
    /// The unconsumed results of each operation.
    results: HashMap<String, VecDeque<(Instant, String)>>,
    bindings: Bindings,
    /// The node bound to each upper-case name.
    variables: HashMap<String, usize>,
    /// The connection that [`Selector::Last`](crate::scenario::Selector::Last) selects.
    last_connection: Option<usize>,
    /// The time of the previous step, from which a time window counts by default.
    last: Instant,
    marks: HashMap<String, Instant>,
    /// Why the driver exited, if it did so unexpectedly.
    driver_exit: Option<String>,
    /// Whether the scenario has told the driver to exit.
    expects_exit: bool,
    /// Created when a step first needs it.
    certificates: OnceCell<Certificates>,
    /// When the current step received its first event.
    first_event: Option<Instant>,
    trace: Vec<String>,
}

/// A mock node's settings, and the connections that it has seen.
struct Node {
    name: String,
    address: SocketAddr,
    settings: BTreeMap<String, String>,
    accepted: usize,
    handshakes: usize,
    /// The times of the connections that no step has consumed.
    connects: VecDeque<Instant>,
}

struct ConnectionState {
    node: usize,
    /// The `x` of `a.x`, once a step has bound it.
    label: Option<String>,
    queue: VecDeque<(Instant, Item)>,
    closed_by_server: bool,
}

/// An unconsumed event on a connection.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Item {
    Line(String),
    Disconnected { reset: bool },
}

/// Runs `scenario` against `driver`. `slack` extends the end of every time window.
pub(crate) fn execute(
    scenario: &Scenario,
    driver: &dyn Driver,
    run_id: u64,
    slack: Duration,
) -> Outcome {
    let (sender, events) = channel();
    let mut executor = Executor {
        driver,
        run_id,
        slack,
        events,
        server: MockServer::new(sender.clone()),
        nodes: Vec::new(),
        connections: Vec::new(),
        results: HashMap::new(),
        bindings: Bindings::default(),
        variables: HashMap::new(),
        last_connection: None,
        last: Instant::now(),
        marks: HashMap::new(),
        driver_exit: None,
        expects_exit: false,
        certificates: OnceCell::new(),
        first_event: None,
        trace: Vec::new(),
    };
    if !driver.attach(run_id, sender) {
        executor.driver_exit = Some("before the run started".to_owned());
    }

    let mut failure = None;
    let mut lagged = false;
    for (index, step) in scenario.steps.iter().enumerate() {
        executor.server.log_line(&format!("-- {}", step.text));
        let due = executor.due(step);
        executor.first_event = None;
        let result = executor.step(step);

        // Time spent waiting for an event that never comes is no sign of a slow machine.
        let finished = match result {
            Ok(()) => Some(Instant::now()),
            Err(_) => executor.first_event,
        };
        lagged |= finished.is_some_and(|at| at > due + EARLY_TOLERANCE);

        if let Err(error) = result {
            failure = Some(fail(index, error));
            break;
        }
    }

    if failure.is_none()
        && let Err(error) = executor.expect_quiet(FINAL_QUIET_PERIOD)
    {
        failure = Some(fail(scenario.steps.len(), error));
    }

    driver.detach(run_id);
    Outcome {
        log: executor.server.log(),
        trace: executor.trace,
        failure,
        lagged,
        driver_exited: executor.driver_exit.is_some(),
    }
}

fn fail(step: usize, error: StepError) -> Failure {
    let (reason, late) = match error {
        Failed(reason) => (reason, false),
        Late(reason) => (reason, true),
    };
    Failure { step, reason, late }
}

impl Executor<'_> {
    fn step(&mut self, step: &Step) -> Result<(), StepError> {
        let start = match &step.since {
            None => self.last,
            Some(mark) => *self
                .marks
                .get(mark)
                .ok_or_else(|| Failed(format!("unknown mark {mark}")))?,
        };
        let deadline = self.deadline(start, step.when);

        let (at, text) = match &step.action {
            Action::Mark { name } => {
                self.marks.insert(name.clone(), self.last);
                return Ok(());
            }
            Action::Node { name, settings } => return self.set_node(name, settings),
            Action::Open {
                nodes,
                options,
                wait,
            } => return self.open(nodes, options, *wait),
            Action::Do {
                op,
                verb,
                arguments,
                cancellable,
            } => {
                self.expects_exit |= verb == "exit";
                let flag = if *cancellable { " cancellable" } else { "" };
                self.send_command(&format!("{verb} {op} {}{flag}", arguments.join(" ")));
                return Ok(());
            }
            Action::Send { connection, bytes } => return self.send(connection, bytes),
            Action::Disconnect { connection, mode } => return self.disconnect(connection, *mode),
            Action::Pause { paused } => {
                self.driver.set_paused(*paused);
                self.last = Instant::now();
                return Ok(());
            }
            Action::Quiet { time } => return self.expect_quiet(*time),
            Action::Sleep { time } => {
                thread::sleep(*time);
                self.last = Instant::now();
                return Ok(());
            }
            Action::NoConnect { node, time } => return self.expect_no_connect(node, *time),
            Action::Accepted { node, count } => return self.expect_accepted(node, *count),
            Action::Expect { op, pattern } => {
                let at = self.expect_result(op, pattern, deadline)?;
                (at, format!("expect {op} {}", pattern.text()))
            }
            Action::Receive {
                connection,
                unordered,
                pattern,
            } => {
                let at = self.expect_request(connection, *unordered, pattern, deadline)?;
                (at, format!("{connection} < {}", pattern.text()))
            }
            Action::Disconnected { connection, reset } => {
                let at = self.expect_disconnect(connection, *reset, deadline)?;
                (at, step.text.clone())
            }
            Action::Connects { node } => {
                let at = self.expect_connect(node, deadline)?;
                (at, format!("{node} connects"))
            }
        };

        self.check_time(start, step.when, at)?;
        self.last = at;
        self.trace.push(text);
        Ok(())
    }

    /// Returns the earliest time at which a step that starts now would finish on an idle machine.
    fn due(&self, step: &Step) -> Instant {
        if let Some(window) = step.when {
            let mark = step.since.as_ref().and_then(|mark| self.marks.get(mark));
            return *mark.unwrap_or(&self.last) + window.from;
        }

        let duration = match step.action {
            Action::Quiet { time } | Action::Sleep { time } | Action::NoConnect { time, .. } => {
                time
            }
            Action::Open { wait: true, .. } => HANDSHAKE_DELAY,
            _ => Duration::ZERO,
        };
        Instant::now() + duration
    }

    /// Returns when to stop waiting for an expected event.
    fn deadline(&self, start: Instant, when: Option<Window>) -> Instant {
        match when {
            // Wait past the window to distinguish a late event from a missing one.
            Some(window) => start + window.to + self.slack + STEP_TIMEOUT / 2,
            None => Instant::now() + STEP_TIMEOUT + self.slack,
        }
    }

    fn check_time(
        &self,
        start: Instant,
        when: Option<Window>,
        at: Instant,
    ) -> Result<(), StepError> {
        let Some(window) = when else { return Ok(()) };
        let elapsed = at.saturating_duration_since(start);

        if elapsed + EARLY_TOLERANCE < window.from {
            return Err(Failed(format!(
                "arrived too early, after {} ms",
                elapsed.as_millis()
            )));
        }
        if elapsed > window.to + self.slack {
            return Err(Late(format!(
                "arrived too late, after {} ms",
                elapsed.as_millis()
            )));
        }

        Ok(())
    }

    fn send_command(&mut self, command: &str) {
        self.server.log_line(&format!("do {command}"));
        self.last = Instant::now();
        self.driver.send(self.run_id, command.trim_end());
    }
}
