//! The watchdog process, which exchanges lines of JSON with `run` over a socket.
//!
//! ```text
//! run                the caller's process group
//! `- watchdog        its own session
//!    `- command      the caller's process group, or its own if there is no terminal
//! ```
//!
//! The terminal and the shell treat the command as they would without `run`. Signals that stop or
//! kill the caller's group miss the watchdog. If either `run` or the watchdog dies, the other one
//! kills the job.

pub(super) mod job;
mod processes;

use crate::exit;
use crate::run::state::{BootTime, Deadlines};
use crate::run::watchdog::{End, Instruction, WatchOptions, WatchdogReport, watch};
use crate::sys::signal;
use job::ProcessTree;
use libc::{SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2};
use nix::sys::signal::{SigSet, SigmaskHow, Signal, kill};
use nix::unistd::Pid;
use rustix::io::{FdFlags, fcntl_setfd};
use serde::{Serialize, de::DeserializeOwned};
use std::collections::HashSet;
use std::ffi::OsString;
use std::io::{self, BufRead, BufReader, Write};
use std::net::Shutdown;
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::sync::mpsc;
use std::thread;

pub(crate) const FORWARDED_SIGNALS: [i32; 6] = [SIGINT, SIGTERM, SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2];

/// The first argument of the watchdog process. The socket's descriptor and the command follow.
const SUBCOMMAND: &str = "run-watchdog";

/// The supervisor's handle to the watchdog process.
pub(crate) struct Watchdog {
    socket: UnixStream,
    pid: Pid,
}

impl Watchdog {
    /// Starts the watchdog by running this executable again. The watchdog then starts `command`.
    ///
    /// A background thread passes the watchdog's reports to `report`. The last report is always
    /// [`WatchdogReport::Ended`], even if the watchdog dies.
    pub(in crate::run) fn start(
        command: &[OsString],
        environment: &[(&str, OsString)],
        options: WatchOptions,
        report: impl Fn(WatchdogReport) + Send + 'static,
    ) -> io::Result<Watchdog> {
        // Prepare to clean up after a watchdog that dies: `run` then adopts the job, and must tell
        // it from its other children. SIGCHLD is reset because the kernel discards exit statuses if
        // the parent of `run` has left it ignored.
        signal::set_default(SIGCHLD);
        processes::adopt_orphans()?;
        let unrelated = job::inherited_children()?;

        // Clearing close-on-exec lets the watchdog inherit its end of the socket.
        let (socket, inherited) = UnixStream::pair()?;
        let reports = BufReader::new(socket.try_clone()?);
        fcntl_setfd(&inherited, FdFlags::empty())?;

        let program = if cfg!(target_os = "linux") {
            // This works even if an upgrade has replaced the executable.
            "/proc/self/exe".into()
        } else {
            std::env::current_exe()?
        };
        let process = Command::new(program)
            .arg0("fairlock")
            .args([SUBCOMMAND, &inherited.as_raw_fd().to_string()])
            .args(command)
            .envs(environment.iter().cloned())
            .spawn()?;
        let pid = Pid::from_raw(process.id().cast_signed());

        thread::Builder::new().spawn(move || relay_reports(reports, process, unrelated, report))?;

        // The watchdog starts the command as soon as it receives the options. From here on, this
        // function must not return an error: the caller would release the lock while the command
        // runs.
        if send(&socket, &options).is_err() {
            // The end of its input makes the watchdog exit, which the thread above reports.
            let _ = socket.shutdown(Shutdown::Write);
        }
        Ok(Watchdog { socket, pid })
    }

    /// Sends an instruction, and resumes the watchdog in case it is stopped. Errors are ignored,
    /// because the thread of [`Self::start`] reports a watchdog that has died.
    pub(in crate::run) fn send(&self, instruction: Instruction) {
        if send(&self.socket, &instruction).is_ok() {
            // A watchdog that was paused by mistake would enforce nothing.
            let _ = kill(self.pid, Signal::SIGCONT);
        }
    }
}

/// Passes the watchdog's reports to `report` until it exits, and then reports the end of the job.
/// `unrelated` lists the children of `run` that must survive if the job has to be killed.
fn relay_reports(
    mut reports: BufReader<UnixStream>,
    mut watchdog: Child,
    unrelated: HashSet<Pid>,
    report: impl Fn(WatchdogReport),
) {
    let mut command_pid = None;
    let mut end = None;
    while let Some(received) = receive(&mut reports) {
        match received {
            WatchdogReport::Started(pid) => {
                command_pid = Some(pid);
                report(received);
            }
            // Hold this report back until the watchdog has been reaped.
            WatchdogReport::Ended(reported) => end = Some(reported),
            other => report(other),
        }
    }

    let code = watchdog.wait().map_or(exit::FAILED, job::exit_code);
    let end = end.unwrap_or_else(|| {
        // The watchdog has died without reporting the end of the job. Nothing enforces the
        // deadlines now, so kill the job, and report a failure.
        job::kill_orphans(command_pid, unrelated);
        End::Finished(code.max(exit::FAILED))
    });
    report(WatchdogReport::Ended(end));
}

/// Runs the watchdog and returns its exit code, or returns `None` if this process is not one.
pub(crate) fn watchdog_main() -> Option<u8> {
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next()? != SUBCOMMAND {
        return None;
    }

    let socket: RawFd = arguments.next()?.to_str()?.parse().ok()?;
    let mut command = Command::new(arguments.next()?);
    command.args(arguments);

    // SAFETY: `Watchdog::start` passed this descriptor, and nothing else in this process uses it.
    let socket = unsafe { UnixStream::from_raw_fd(socket) };
    match serve(&socket, command) {
        Ok(()) => Some(exit::OK),
        Err(_) => Some(exit::FAILED),
    }
}

/// Runs `command` under the watchdog, as instructed over `socket`.
fn serve(socket: &UnixStream, command: Command) -> io::Result<()> {
    fcntl_setfd(socket, FdFlags::CLOEXEC)?;
    let mut input = BufReader::new(socket.try_clone()?);
    let options = receive(&mut input).ok_or(io::ErrorKind::UnexpectedEof)?;

    // Block all signals, so that those meant for the job do not end the watchdog. The command gets
    // the original mask. Until here, Ctrl+C kills the watchdog in place of the command, which does
    // not exist yet.
    let mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK)?;

    // `watch` waits on one channel, which merges the exits of children with the instructions of
    // `run`.
    let (sender, instructions) = mpsc::sync_channel(1);
    let exits = sender.clone();
    let poll = move |_| {
        let _ = exits.send(Instruction::Poll);
    };
    signal::subscribe(&[SIGCHLD], poll).map_err(|failure| io::Error::other(failure.message))?;

    thread::Builder::new().spawn(move || {
        while let Some(instruction) = receive(&mut input) {
            let _ = sender.send(instruction);
        }
        // `run` has died, so the lease is no longer being renewed. Deadlines in the past make
        // `watch` kill the job at once.
        let expired = Deadlines {
            term: BootTime(0),
            kill: BootTime(0),
        };
        let _ = sender.send(Instruction::Deadlines(expired));
    })?;

    let spawn = || ProcessTree::spawn(command, mask);
    let report = |report| {
        let _ = send(socket, &report);
    };
    let end = watch(options, spawn, &instructions, report);
    send(socket, &WatchdogReport::Ended(end))
}

fn send(mut socket: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    let line = serde_json::to_string(message)? + "\n";
    socket.write_all(line.as_bytes())
}

/// Reads one message. Returns `None` at the end of the input, or if reading or parsing fails.
fn receive<T: DeserializeOwned>(input: &mut impl BufRead) -> Option<T> {
    let line = input.lines().next()?.ok()?;
    serde_json::from_str(&line).ok()
}
