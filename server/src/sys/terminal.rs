//! Terminal modes.

use crate::exit::report;
pub(crate) use imp::enable_escape_sequences;
use std::io::{self, Stdin};

/// Disables echo and line buffering until dropped. Ctrl+C becomes ordinary input, so that it cannot
/// kill the process before echo is restored.
pub(crate) struct RawMode<'a> {
    terminal: &'a Stdin,
    original: imp::Mode,
}

impl RawMode<'_> {
    pub(crate) fn new(terminal: &Stdin) -> io::Result<RawMode<'_>> {
        let original = imp::make_raw(terminal)?;
        Ok(RawMode { terminal, original })
    }
}

impl Drop for RawMode<'_> {
    fn drop(&mut self) {
        if let Err(error) = imp::set_mode(self.terminal, &self.original) {
            report(format_args!("cannot restore terminal settings: {error}"));
        }
    }
}

#[cfg(unix)]
mod imp {
    use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
    use std::io::{self, IsTerminal, Stdin};

    pub(super) type Mode = Termios;

    /// Returns whether stdout interprets ANSI escape sequences.
    pub(crate) fn enable_escape_sequences() -> bool {
        io::stdout().is_terminal()
    }

    pub(super) fn make_raw(terminal: &Stdin) -> io::Result<Mode> {
        let original = tcgetattr(terminal)?;
        let mut raw = original.clone();
        raw.local_modes -= LocalModes::ECHO | LocalModes::ICANON | LocalModes::ISIG;
        tcsetattr(terminal, OptionalActions::Flush, &raw)?;
        Ok(original)
    }

    pub(super) fn set_mode(terminal: &Stdin, mode: &Mode) -> io::Result<()> {
        Ok(tcsetattr(terminal, OptionalActions::Now, mode)?)
    }
}

#[cfg(windows)]
mod imp {
    use crate::sys::win32_result;
    use std::io::{self, Stdin};
    use std::os::windows::io::AsRawHandle;
    use windows_sys::Win32::System::Console::{
        CONSOLE_MODE, ENABLE_ECHO_INPUT, ENABLE_LINE_INPUT, ENABLE_PROCESSED_INPUT,
        ENABLE_VIRTUAL_TERMINAL_PROCESSING, GetConsoleMode, SetConsoleMode,
    };

    pub(super) type Mode = CONSOLE_MODE;

    /// Returns whether stdout now interprets ANSI escape sequences.
    pub(crate) fn enable_escape_sequences() -> bool {
        let out = io::stdout();
        mode(&out)
            .and_then(|mode| set_mode(&out, &(mode | ENABLE_VIRTUAL_TERMINAL_PROCESSING)))
            .is_ok()
    }

    pub(super) fn make_raw(console: &Stdin) -> io::Result<Mode> {
        let original = mode(console)?;
        let raw = original & !(ENABLE_ECHO_INPUT | ENABLE_LINE_INPUT | ENABLE_PROCESSED_INPUT);
        set_mode(console, &raw)?;
        Ok(original)
    }

    fn mode(console: &impl AsRawHandle) -> io::Result<Mode> {
        let mut mode = 0;
        // SAFETY: the call only writes to `mode`.
        win32_result(unsafe { GetConsoleMode(console.as_raw_handle(), &mut mode) })?;
        Ok(mode)
    }

    pub(super) fn set_mode(console: &impl AsRawHandle, mode: &Mode) -> io::Result<()> {
        // SAFETY: the handle stays open during the call.
        win32_result(unsafe { SetConsoleMode(console.as_raw_handle(), *mode) })
    }
}
