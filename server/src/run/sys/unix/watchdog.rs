//! The watchdog: a separate process that kills the command's process group when `run` cannot.
//!
//! The parent-death signal reaches only the command, not its descendants, and a paused `run` cannot
//! enforce the lease. So `run` sends the group id and the lease deadlines over a pipe. The watchdog
//! signals the group when a deadline passes, or when the pipe closes unexpectedly.

use super::terminal::Terminal;
use crate::run::state::Time;
use crate::run::{MAX_POLL_TIMEOUT, now};
use nix::sys::signal::SigSet;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, kill_process_group};
use std::fs::File;
use std::io::{self, PipeWriter, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Instruction {
    /// The process groups of the command and of `run`, sent just before exec.
    Group { group: Pid, supervisor: Pid },
    /// When to send SIGTERM and SIGKILL. Replaces earlier deadlines.
    Deadlines {
        term: Option<Time>,
        kill: Option<Time>,
    },
    /// The group is empty, and the watchdog should exit.
    Done,
}

const FRAME_LEN: usize = 17;

impl Instruction {
    /// Does not allocate, so it is safe between fork and exec. A frame is smaller than `PIPE_BUF`,
    /// so writing it is atomic.
    fn encode(self) -> [u8; FRAME_LEN] {
        let (kind, first, second) = match self {
            Instruction::Group { group, supervisor } => (
                1,
                group.as_raw_nonzero().get() as u64,
                supervisor.as_raw_nonzero().get() as u64,
            ),
            Instruction::Deadlines { term, kill } => {
                let micros = |time: Option<Time>| time.map_or(u64::MAX, |time| time.0);
                (2, micros(term), micros(kill))
            }
            Instruction::Done => (3, 0, 0),
        };
        let mut frame = [0; FRAME_LEN];
        frame[0] = kind;
        frame[1..9].copy_from_slice(&first.to_ne_bytes());
        frame[9..].copy_from_slice(&second.to_ne_bytes());
        frame
    }

    fn decode(frame: &[u8; FRAME_LEN]) -> Option<Instruction> {
        let number = |from: usize| {
            let mut bytes = [0; 8];
            bytes.copy_from_slice(&frame[from..from + 8]);
            u64::from_ne_bytes(bytes)
        };
        let pid = |from| i32::try_from(number(from)).ok().and_then(Pid::from_raw);
        let time = |from| {
            Some(number(from))
                .filter(|micros| *micros != u64::MAX)
                .map(Time)
        };
        match frame[0] {
            1 => Some(Instruction::Group {
                group: pid(1)?,
                supervisor: pid(9)?,
            }),
            2 => Some(Instruction::Deadlines {
                term: time(1),
                kill: time(9),
            }),
            3 => Some(Instruction::Done),
            _ => None,
        }
    }
}

/// A handle to the watchdog process.
#[derive(Debug)]
pub(super) struct Watchdog {
    pipe: Pipe,
    process: Child,
}

#[derive(Debug)]
pub(super) struct Pipe(PipeWriter);

impl Pipe {
    /// Ignores errors: if the watchdog was killed, `run` continues without it.
    pub(super) fn send(&self, instruction: Instruction) {
        let _ = (&self.0).write_all(&instruction.encode());
    }
}

impl Watchdog {
    /// Spawns the watchdog in its own process group, out of reach of terminal signals. It does not
    /// inherit stdout or stderr, which would keep the caller's pipes open.
    pub(super) fn start() -> io::Result<Watchdog> {
        let (reader, writer) = io::pipe()?;
        let program = if cfg!(target_os = "linux") {
            // This works even if an upgrade has replaced the executable.
            "/proc/self/exe".into()
        } else {
            std::env::current_exe()?
        };
        let process = Command::new(program)
            .arg0("fairlock")
            .arg("run-watchdog")
            .stdin(reader)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .current_dir("/")
            .process_group(0)
            .spawn()?;
        Ok(Watchdog {
            pipe: Pipe(writer),
            process,
        })
    }

    pub(super) fn send(&self, instruction: Instruction) {
        self.pipe.send(instruction);
    }

    /// Clones the pipe for the child to use before exec.
    pub(super) fn pipe(&self) -> io::Result<Pipe> {
        self.pipe.0.try_clone().map(Pipe)
    }

    pub(super) fn stop(mut self) {
        self.send(Instruction::Done);
        drop(self.pipe);
        // It may have been reaped with the other children.
        let _ = self.process.wait();
    }
}

/// The entry point of the watchdog process. Reads instructions from standard input.
pub(crate) fn watch() -> u8 {
    // Survive signals aimed at `run`.
    let _ = SigSet::all().thread_block();
    let mut watch = Monitor::default();
    // Unbuffered, because `poll` cannot see buffered input.
    let Ok(mut input) = io::stdin().as_fd().try_clone_to_owned().map(File::from) else {
        return 1;
    };
    let mut frame = [0; FRAME_LEN];
    loop {
        let sleep = watch.enforce_deadlines(now()).min(MAX_POLL_TIMEOUT);
        let timeout = Timespec::try_from(sleep).unwrap_or(Timespec {
            tv_sec: 1,
            tv_nsec: 0,
        });
        let mut sources = [PollFd::from_borrowed_fd(input.as_fd(), PollFlags::IN)];
        match poll(&mut sources, Some(&timeout)) {
            Ok(0) | Err(rustix::io::Errno::INTR) => continue,
            Ok(_) => {}
            Err(_) => return watch.kill_orphans(),
        }
        if input.read_exact(&mut frame).is_err() {
            return watch.kill_orphans();
        }
        match Instruction::decode(&frame) {
            Some(Instruction::Group { group, supervisor }) => {
                watch.group = Some((group, supervisor));
            }
            Some(Instruction::Deadlines { term, kill }) => {
                watch.term_at = term;
                watch.kill_at = kill;
            }
            Some(Instruction::Done) | None => return 0,
        }
    }
}

#[derive(Default)]
struct Monitor {
    /// The process groups of the command and of `run`.
    group: Option<(Pid, Pid)>,
    term_at: Option<Time>,
    kill_at: Option<Time>,
}

impl Monitor {
    /// Sends the signals that are due and returns the time until the next deadline.
    fn enforce_deadlines(&mut self, now: Time) -> Duration {
        let Some((group, _)) = self.group else {
            return MAX_POLL_TIMEOUT;
        };
        if self.term_at.is_some_and(|time| time <= now) {
            self.term_at = None;
            let _ = kill_process_group(group, Signal::TERM);
            let _ = kill_process_group(group, Signal::CONT);
        }
        if self.kill_at.is_some_and(|time| time <= now) {
            self.kill_at = Some(now.plus(Duration::from_millis(50)));
            let _ = kill_process_group(group, Signal::KILL);
        }
        [self.term_at, self.kill_at]
            .into_iter()
            .flatten()
            .map(|time| now.until(time))
            .min()
            .unwrap_or(MAX_POLL_TIMEOUT)
    }

    /// Kills the group after `run` has died, because the lease is no longer being renewed.
    fn kill_orphans(&self) -> u8 {
        let Some((group, supervisor)) = self.group else {
            return 0;
        };
        while kill_process_group(group, Signal::KILL).is_ok() {
            std::thread::sleep(Duration::from_millis(10));
        }
        if let Some(terminal) = Terminal::open() {
            terminal.transfer(group, supervisor);
        }
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instructions_round_trip() {
        let pid = |number| Pid::from_raw(number).expect("not 0");
        for instruction in [
            Instruction::Group {
                group: pid(1234),
                supervisor: pid(4_194_303),
            },
            Instruction::Deadlines {
                term: Some(Time(0)),
                kill: Some(Time(u64::MAX - 1)),
            },
            Instruction::Deadlines {
                term: None,
                kill: None,
            },
            Instruction::Done,
        ] {
            assert_eq!(
                Instruction::decode(&instruction.encode()),
                Some(instruction)
            );
        }
        assert_eq!(Instruction::decode(&[0; FRAME_LEN]), None);
    }
}
