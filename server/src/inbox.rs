//! Waits for signals and for messages from other threads at once. Signals are blocked and read from
//! a signalfd, so no code runs in a signal handler.

use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::mpsc;
use std::time::Duration;

pub(crate) struct Inbox<T> {
    signals: SignalFd,
    messages: mpsc::Receiver<T>,
    sender: mpsc::Sender<T>,
    wakeup: Arc<OwnedFd>,
}

pub(crate) enum Received<T> {
    Signal {
        number: i32,
        /// The sender's pid, or `None` if the kernel generated the signal.
        sender: Option<u32>,
    },
    Message(T),
}

pub(crate) struct Sender<T> {
    messages: mpsc::Sender<T>,
    wakeup: Arc<OwnedFd>,
}

impl<T> Sender<T> {
    pub(crate) fn send(&self, message: T) {
        // The inbox may have been dropped.
        if self.messages.send(message).is_ok() {
            let _ = rustix::io::write(&*self.wakeup, &1u64.to_ne_bytes());
        }
    }
}

impl<T> Inbox<T> {
    /// Blocks `signals` in this thread and in threads it spawns later, and delivers them to the
    /// inbox. Signals ignored at startup, for example by `nohup`, stay ignored.
    pub(crate) fn new(signals: &[Signal]) -> io::Result<Inbox<T>> {
        let ignored = ignored_signals();
        let set: SigSet = signals
            .iter()
            .filter(|signal| ignored & (1 << (**signal as i32 - 1)) == 0)
            .copied()
            .collect();
        set.thread_block()?;
        let (sender, messages) = mpsc::channel();
        Ok(Inbox {
            signals: SignalFd::with_flags(&set, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?,
            messages,
            sender,
            wakeup: Arc::new(eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC)?),
        })
    }

    pub(crate) fn sender(&self) -> Sender<T> {
        Sender {
            messages: self.sender.clone(),
            wakeup: self.wakeup.clone(),
        }
    }

    /// Returns the next signal or message, or `None` on timeout or a spurious wakeup.
    pub(crate) fn next(&self, timeout: Option<Duration>) -> io::Result<Option<Received<T>>> {
        if let Some(received) = self.try_next()? {
            return Ok(Some(received));
        }
        let timeout = timeout.map(|timeout| {
            // Round up so that the caller's deadline has passed when `poll` returns.
            let timeout = timeout + Duration::from_micros(1);
            Timespec::try_from(timeout).unwrap_or(Timespec {
                tv_sec: 3600,
                tv_nsec: 0,
            })
        });
        let mut sources = [
            PollFd::from_borrowed_fd(self.signals.as_fd(), PollFlags::IN),
            PollFd::from_borrowed_fd(self.wakeup.as_fd(), PollFlags::IN),
        ];
        match poll(&mut sources, timeout.as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => self.try_next(),
            Err(error) => Err(error.into()),
        }
    }

    fn try_next(&self) -> io::Result<Option<Received<T>>> {
        match self.signals.read_signal() {
            Ok(Some(info)) => {
                return Ok(Some(Received::Signal {
                    number: info.ssi_signo as i32,
                    sender: (info.ssi_code <= 0).then_some(info.ssi_pid),
                }));
            }
            Ok(None) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
        // Reset the eventfd before checking the channel, to avoid a lost wakeup.
        let mut counter = [0; 8];
        let _ = rustix::io::read(&*self.wakeup, &mut counter);
        let message = self.messages.try_recv().ok();
        if message.is_some() {
            let _ = rustix::io::write(&*self.wakeup, &1u64.to_ne_bytes());
        }
        Ok(message.map(Received::Message))
    }
}

/// Returns the mask of ignored signals, with signal 1 in bit 0. Uses procfs because `sigaction`
/// requires unsafe code.
fn ignored_signals() -> u64 {
    std::fs::read_to_string("/proc/self/status")
        .ok()
        .and_then(|status| {
            let line = status
                .lines()
                .find_map(|line| line.strip_prefix("SigIgn:"))?;
            u64::from_str_radix(line.trim(), 16).ok()
        })
        .unwrap_or(0)
}
