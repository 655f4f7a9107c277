//! Manages the foreground process group of the controlling terminal.

use rustix::process::{Pid, getpgrp};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use std::fs::{File, OpenOptions};
use std::io;

#[derive(Debug)]
pub(super) struct Terminal(File);

impl Terminal {
    /// Returns `None` if there is no controlling terminal, as in a service or cron job.
    pub(super) fn open() -> Option<Terminal> {
        let tty = OpenOptions::new().read(true).write(true).open("/dev/tty");
        tty.ok().map(Terminal)
    }

    pub(super) fn try_clone(&self) -> io::Result<Terminal> {
        self.0.try_clone().map(Terminal)
    }

    pub(super) fn is_foreground(&self, group: Pid) -> bool {
        tcgetpgrp(&self.0) == Ok(group)
    }

    /// Whether this process's own group is in the foreground.
    pub(super) fn is_ours(&self) -> bool {
        self.is_foreground(getpgrp())
    }

    /// SIGTTOU must be blocked. Errors are ignored because the terminal may have hung up.
    pub(super) fn set_foreground(&self, group: Pid) {
        let _ = tcsetpgrp(&self.0, group);
    }

    /// Moves `to` to the foreground if `from` is currently there.
    pub(super) fn transfer(&self, from: Pid, to: Pid) {
        if self.is_foreground(from) {
            self.set_foreground(to);
        }
    }
}
