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
use crate::scenario::{Action, Expected, Scenario, Step, Window};
use crate::server::{Event, MockServer};
use crate::stream::Certificates;
use StepError::{Disturbed, Failed, Late};
use std::cell::OnceCell;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

// The durations below are empirical margins.

/// Timeout of an expectation without a time window.
const STEP_TIMEOUT: Duration = Duration::from_secs(6);

/// How long to keep waiting after a time window, to distinguish a late event from a missing one.
const LATE_EVENT_TIMEOUT: Duration = Duration::from_secs(3);

/// A step lags if it finishes more than this long after it was due.
const LAG_THRESHOLD: Duration = Duration::from_millis(40);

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
    /// Returns whether the run failed and its environment can explain that. Starvation can cause
    /// any difference in behaviour, such as a retransmission, but it cannot crash the driver.
    pub(crate) fn is_inconclusive(&self, starved: bool) -> bool {
        let failure = self.failure.as_ref();
        !self.driver_exited
            && failure.is_some_and(|failure| failure.late || failure.disturbed || starved)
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
    /// Whether another program has connected to a mock node.
    pub(crate) disturbed: bool,
}

impl Failure {
    fn new(step: usize, error: StepError) -> Failure {
        let late = matches!(error, Late(_));
        let disturbed = matches!(error, Disturbed(_));
        let (Failed(reason) | Late(reason) | Disturbed(reason)) = error;
        Failure {
            step,
            reason,
            late,
            disturbed,
        }
    }
}

enum StepError {
    Failed(String),
    /// The expected event arrived, but after its time window.
    Late(String),
    /// Another program has connected, such as a client whose stopped server had the same port.
    Disturbed(String),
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
    results: HashMap<String, VecDeque<Timed<String>>>,
    bindings: Bindings,
    /// The node bound to each upper-case name.
    variables: HashMap<String, usize>,
    /// The connection that [`Selector::Last`](crate::scenario::Selector::Last) selects.
    last_connection: Option<usize>,
    /// The time of the previous step, from which a time window counts by default.
    last_step_at: Instant,
    marks: HashMap<String, Instant>,
    /// Why the driver exited, if it did so unexpectedly.
    driver_exit: Option<String>,
    /// Whether the scenario has told the driver to exit.
    expects_exit: bool,
    /// Created when a step first needs it.
    certificates: OnceCell<Certificates>,
    /// When the current step received its first event.
    first_event: Option<Instant>,
    /// See [`Outcome::lagged`].
    lagged: bool,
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

#[derive(Default)]
struct ConnectionState {
    node: usize,
    /// The `x` of `a.x`, once a step has bound it.
    label: Option<String>,
    queue: VecDeque<Timed<Item>>,
    closed_by_server: bool,
}

/// A queued value, and when it arrived.
struct Timed<T> {
    at: Instant,
    value: T,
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
    let mut executor = Executor::new(driver, run_id, slack, sender.clone(), events);
    let attached = driver.attach(run_id, sender);
    if attached.is_err() {
        executor.driver_exit = Some("before the run started".to_owned());
    }

    let failure = executor.run(&scenario.steps).err();
    driver.detach(run_id);

    Outcome {
        log: executor.server.log(),
        trace: executor.trace,
        failure,
        lagged: executor.lagged,
        driver_exited: executor.driver_exit.is_some(),
    }
}

impl<'a> Executor<'a> {
    fn new(
        driver: &'a dyn Driver,
        run_id: u64,
        slack: Duration,
        sender: Sender<Event>,
        events: Receiver<Event>,
    ) -> Self {
        Executor {
            driver,
            run_id,
            slack,
            events,
            server: MockServer::new(sender),
            nodes: Vec::new(),
            connections: Vec::new(),
            results: HashMap::new(),
            bindings: Bindings::default(),
            variables: HashMap::new(),
            last_connection: None,
            last_step_at: Instant::now(),
            marks: HashMap::new(),
            driver_exit: None,
            expects_exit: false,
            certificates: OnceCell::new(),
            first_event: None,
            lagged: false,
            trace: Vec::new(),
        }
    }

    /// Runs the steps, and then checks that no event is left.
    fn run(&mut self, steps: &[Step]) -> Result<(), Failure> {
        for (index, step) in steps.iter().enumerate() {
            self.server.log_line(&format!("-- {}", step.text));
            let due = self.due(step);
            self.first_event = None;
            let result = self.step(step);

            // Time spent waiting for an event that never comes is no sign of a slow machine.
            let finished = match result {
                Ok(()) => Some(Instant::now()),
                Err(_) => self.first_event,
            };
            self.lagged |= finished.is_some_and(|at| at > due + LAG_THRESHOLD);

            result.map_err(|error| Failure::new(index, error))?;
        }

        self.expect_quiet(FINAL_QUIET_PERIOD)
            .map_err(|error| Failure::new(steps.len(), error))
    }

    fn step(&mut self, step: &Step) -> Result<(), StepError> {
        match &step.action {
            // Actions of the client.
            Action::Open {
                nodes,
                options,
                wait,
            } => self.open(nodes, options, *wait)?,
            Action::Do {
                op,
                verb,
                arguments,
                cancellable,
            } => {
                self.expects_exit |= verb == "exit";
                let flag = if *cancellable { " cancellable" } else { "" };
                self.send_command(&format!("{verb} {op} {}{flag}", arguments.join(" ")));
            }
            Action::Pause { paused } => {
                self.driver.set_paused(*paused);
                self.last_step_at = Instant::now();
            }

            // Actions of the server.
            Action::Node { name, settings } => self.set_node(name, settings)?,
            Action::Send { connection, text } => self.send(connection, text)?,
            Action::Disconnect { connection, mode } => self.disconnect(connection, *mode)?,

            // Checks.
            Action::Expect(expected) => self.expect_event(step, expected)?,
            Action::Quiet { time } => self.expect_quiet(*time)?,
            Action::NoConnect { node, time } => self.expect_no_connect(node, *time)?,
            Action::Accepted { node, count } => self.expect_accepted(node, *count)?,

            // Time.
            Action::Mark { name } => {
                self.marks.insert(name.clone(), self.last_step_at);
            }
            Action::Sleep { time } => {
                thread::sleep(*time);
                self.last_step_at = Instant::now();
            }
        }
        Ok(())
    }

    /// Waits for the step's event, and checks that it arrived within the step's time window.
    fn expect_event(&mut self, step: &Step, expected: &Expected) -> Result<(), StepError> {
        let start = self.window_start(step)?;
        let deadline = match step.when {
            Some(window) => start + window.to + self.slack + LATE_EVENT_TIMEOUT,
            None => Instant::now() + STEP_TIMEOUT + self.slack,
        };

        let at = match expected {
            Expected::Result { op, pattern } => self.expect_result(op, pattern, deadline)?,
            Expected::Request {
                connection,
                unordered,
                pattern,
            } => self.expect_request(connection, *unordered, pattern, deadline)?,
            Expected::Disconnect { connection, reset } => {
                self.expect_disconnect(connection, *reset, deadline)?
            }
            Expected::Connect { node } => self.expect_connect(node, deadline)?,
        };

        if let Some(window) = step.when {
            self.check_window(window, at.saturating_duration_since(start))?;
        }

        self.last_step_at = at;
        self.trace.push(step.text.clone());
        Ok(())
    }

    /// Returns the time from which the step's time window counts.
    fn window_start(&self, step: &Step) -> Result<Instant, StepError> {
        let Some(mark) = &step.since else {
            return Ok(self.last_step_at);
        };
        let at = self.marks.get(mark).copied();
        at.ok_or_else(|| Failed(format!("unknown mark {mark}")))
    }

    /// Returns the earliest time at which a step that starts now would finish on an idle machine.
    fn due(&self, step: &Step) -> Instant {
        if let Some(window) = step.when {
            // The step itself reports an unknown mark.
            let start = self.window_start(step).unwrap_or(self.last_step_at);
            return start + window.from;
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

    fn check_window(&self, window: Window, elapsed: Duration) -> Result<(), StepError> {
        let ms = elapsed.as_millis();
        if elapsed + EARLY_TOLERANCE < window.from {
            return Err(Failed(format!("arrived too early, after {ms} ms")));
        }
        if elapsed > window.to + self.slack {
            return Err(Late(format!("arrived too late, after {ms} ms")));
        }
        Ok(())
    }

    fn send_command(&mut self, command: &str) {
        self.server.log_line(&format!("do {command}"));
        self.last_step_at = Instant::now();
        self.driver.send(self.run_id, command.trim_end());
    }
}
