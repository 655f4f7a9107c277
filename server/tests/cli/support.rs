//! A server process and the client commands that use it.

use fairlock_test_support::{Outcome, Process, fairlock, outcome};
use rustix::process::{Pid, Signal};
use std::ffi::OsStr;
use std::process::Command;

/// An ephemeral server process on a free port, which is killed on drop.
pub(crate) struct Server {
    process: Process,
    pub(crate) address: String,
}

impl Server {
    pub(crate) fn start() -> Server {
        Server::start_with(&[], &[])
    }

    /// Starts a server with extra arguments and variables, and waits until it listens.
    pub(crate) fn start_with(arguments: &[&str], environment: &[(&str, &str)]) -> Server {
        let mut command = fairlock(["--listen", "127.0.0.1:0", "--ephemeral"]);
        command.args(arguments).envs(environment.iter().copied());
        let mut process = Process::start(command);
        let address = process.line_after("listening on ");
        Server { process, address }
    }

    /// A client command that connects to this server.
    pub(crate) fn fairlock<S: AsRef<OsStr>>(
        &self,
        arguments: impl IntoIterator<Item = S>,
    ) -> Command {
        let mut command = fairlock(arguments);
        command.env("FAIRLOCK_SERVERS", &self.address);
        command
    }

    /// Runs a client command to completion.
    pub(crate) fn run(&self, arguments: &[&str]) -> Outcome {
        outcome(self.fairlock(arguments))
    }

    /// Acquires a lock with the default lease of 30 s, which nothing renews. Returns its token.
    pub(crate) fn acquire(&self, key: &str) -> String {
        let outcome = self.run(&["acquire", key]);
        assert_eq!(outcome.code, 0, "{outcome:?}");
        outcome.out.trim_end().to_owned()
    }

    /// Queries a key with `fairlock inspect`.
    pub(crate) fn state(&self, key: &str) -> KeyState {
        let outcome = self.run(&["inspect", "--json", key]);
        assert_eq!(outcome.code, 0, "{outcome:?}");

        let state: serde_json::Value = serde_json::from_str(&outcome.out).expect("JSON");
        let waiters = state["waiters"].as_u64().expect("a number of waiters");
        KeyState {
            held: state["held"] == true,
            waiters,
        }
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.process.signal(signal);
    }

    /// Converts the server into its process, to read its log or to wait for its exit.
    pub(crate) fn process(self) -> Process {
        self.process
    }
}

/// Whether a key is held, and how many requests wait for it.
#[derive(Debug, PartialEq)]
pub(crate) struct KeyState {
    held: bool,
    waiters: u64,
}

impl KeyState {
    pub(crate) const FREE: KeyState = KeyState {
        held: false,
        waiters: 0,
    };
    /// Held, without waiters.
    pub(crate) const HELD: KeyState = KeyState::with_waiters(0);

    /// Held, with this many waiters.
    pub(crate) const fn with_waiters(waiters: u64) -> KeyState {
        KeyState {
            held: true,
            waiters,
        }
    }
}

/// Whether the process leads a session.
pub(crate) fn leads_session(process: Pid) -> bool {
    // rustix's `getsid` panics if the leader is outside this PID namespace.
    let process = nix::unistd::Pid::from_raw(process.as_raw_pid());
    nix::unistd::getsid(Some(process)) == Ok(process)
}

/// Returns a pipe without a reader, as after `| head` has exited.
pub(crate) fn closed_pipe() -> std::io::PipeWriter {
    let (_, writer) = std::io::pipe().expect("a pipe");
    writer
}

/// Runs a command line, checks its exit code, and returns its stdout followed by its stderr. The
/// line is split at every space, without quoting.
#[track_caller]
pub(crate) fn expect_exit(server: &Server, line: &str, code: i32) -> String {
    let output = outcome(server.fairlock(line.split(' ')));
    assert_eq!(output.code, code, "{line}: {output:?}");
    output.out + &output.err
}
