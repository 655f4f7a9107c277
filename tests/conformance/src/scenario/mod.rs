//! The syntax tree of the scenario language, which `README.md` describes.

mod parser;

pub(crate) use parser::{parse, to_bytes};

use crate::pattern::Pattern;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// A named sequence of actions and expectations.
#[derive(Debug)]
pub(crate) struct Scenario {
    /// Unique, in kebab case.
    pub(crate) name: String,
    /// The sections of `docs/semantics.md` that the scenario tests.
    pub(crate) covers: String,
    /// Languages to skip.
    pub(crate) skip: Vec<String>,
    pub(crate) steps: Vec<Step>,
    /// Used to start the slowest scenarios first.
    pub(crate) estimated_duration: Duration,
}

impl Scenario {
    /// Returns whether the scenario cancels an operation or closes the client.
    pub(crate) fn interrupts(&self) -> bool {
        self.steps.iter().any(|step| {
            matches!(&step.action, Action::Do { verb, .. } if verb == "cancel" || verb == "close")
        })
    }

    /// Returns whether the scenario pauses or ends the client's process.
    pub(crate) fn needs_own_process(&self) -> bool {
        self.steps.iter().any(|step| match &step.action {
            Action::Do { verb, .. } => verb == "exit",
            action => matches!(action, Action::Pause { .. }),
        })
    }
}

/// One line of a scenario.
#[derive(Debug)]
pub(crate) struct Step {
    /// The line number in the source file.
    pub(crate) line: usize,
    /// The source text.
    pub(crate) text: String,
    /// When the event must occur, relative to the previous step or to `since`.
    pub(crate) when: Option<Window>,
    /// The mark that `when` is relative to.
    pub(crate) since: Option<String>,
    pub(crate) action: Action,
}

/// The allowed delay before an event.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Window {
    pub(crate) from: Duration,
    /// The executor adds its slack to this bound.
    pub(crate) to: Duration,
}

#[derive(Debug)]
pub(crate) enum Action {
    /// `node a ...`: create or reconfigure a node.
    Node {
        name: String,
        settings: BTreeMap<String, String>,
    },
    /// `client a,b ...`: create the client.
    Open {
        nodes: Vec<String>,
        options: Vec<String>,
        /// Whether to wait for the client's handshakes.
        wait: bool,
    },
    /// `do 2 release 1`: start an operation.
    Do {
        op: String,
        verb: String,
        arguments: Vec<String>,
        /// Whether a `cancel` or `close` step may interrupt the operation.
        cancellable: bool,
    },
    /// Wait for an event. Only this action can have a time window.
    Expect(Expected),
    /// `a no connect for 2s`: expect no new connection.
    NoConnect { node: String, time: Duration },
    /// `a accepted 2`: check the total number of accepted connections.
    Accepted { node: String, count: usize },
    /// `a.x > A k 100 #1`: send a reply. [`to_bytes`] encodes the text.
    Send { connection: Selector, text: String },
    /// `a.x close`, `a.x reset` or `a.x half-close`: disconnect the client.
    Disconnect {
        connection: Selector,
        mode: CloseMode,
    },
    /// `pause` or `resume`: stop or continue the client's process.
    Pause { paused: bool },
    /// `mark t`: name the time of the previous step.
    Mark { name: String },
    /// `quiet 300ms`: expect no new or unconsumed events.
    Quiet { time: Duration },
    /// `sleep 300ms`: wait, leaving events queued.
    Sleep { time: Duration },
}

/// An event that a step waits for.
#[derive(Debug)]
pub(crate) enum Expected {
    /// `expect 2 released true`: the next result of an operation.
    Result { op: String, pattern: Pattern },
    /// `a.x < A k 30 0 #1`: a request. With `<~`, it need not be the next on its connection.
    Request {
        connection: Selector,
        unordered: bool,
        pattern: Pattern,
    },
    /// `a.x closed by client` or `a.x reset by client`: a disconnect.
    Disconnect { connection: Selector, reset: bool },
    /// `a connects`: a new connection.
    Connect { node: String },
}

/// How the server closes a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CloseMode {
    Close,
    Reset,
    HalfClose,
}

/// Selects connections.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Selector {
    /// `*`: every connection.
    All,
    /// `last`: the connection that was matched most recently.
    Last,
    /// `a.*`: every connection to a node.
    Node { node: String },
    /// `a.x`: one connection to a node.
    Labelled { node: String, label: String },
}

impl Selector {
    /// Returns the node's name or variable, if the selector has one.
    pub(crate) fn node(&self) -> Option<&str> {
        match self {
            Self::All | Self::Last => None,
            Self::Node { node } | Self::Labelled { node, .. } => Some(node),
        }
    }

    pub(crate) fn is_wildcard(&self) -> bool {
        matches!(self, Self::All | Self::Node { .. })
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str("*"),
            Self::Last => f.write_str("last"),
            Self::Node { node } => write!(f, "{node}.*"),
            Self::Labelled { node, label } => write!(f, "{node}.{label}"),
        }
    }
}
