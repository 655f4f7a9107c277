//! Signals. On Windows, Ctrl+C is SIGINT, and Ctrl+Break, closing the console and system shutdown
//! are SIGTERM.

use crate::exit::Failure;
pub(crate) use imp::*;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

/// A received signal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Signal {
    pub(crate) number: i32,
    /// The sender's pid, or zero if it is unknown.
    pub(crate) sender: i32,
    /// Whether the whole process group is known to have received the signal, as with Ctrl+C.
    pub(crate) sent_to_group: bool,
}

impl Signal {
    /// Returns whether this signal asks a process to exit. SIGUSR1 and SIGUSR2, for example, do
    /// not.
    pub(crate) fn is_terminating(self) -> bool {
        #[cfg(unix)]
        if matches!(self.number, SIGHUP | SIGQUIT) {
            return true;
        }
        matches!(self.number, SIGINT | SIGTERM)
    }
}

/// Polls for one kind of signal.
type SignalSource = Box<dyn FnMut(&mut Context<'_>) -> Poll<Option<()>> + Send>;

/// A stream of signals, for the commands that run on tokio.
pub(crate) struct Signals(Vec<(i32, SignalSource)>);

impl Signals {
    pub(crate) fn new(numbers: &[i32]) -> Result<Signals, Failure> {
        let mut all = Vec::new();
        for &number in numbers {
            let sources = sources(number).map_err(setup_error)?;
            all.extend(sources.into_iter().map(|source| (number, source)));
        }
        Ok(Signals(all))
    }

    /// Returns the number of the next signal. Cancel safe.
    pub(crate) async fn next(&mut self) -> i32 {
        std::future::poll_fn(|cx| {
            for (number, source) in &mut self.0 {
                if source(cx).is_ready() {
                    return Poll::Ready(*number);
                }
            }
            Poll::Pending
        })
        .await
    }
}

fn setup_error(error: io::Error) -> Failure {
    Failure::other(format_args!("cannot set up signal handling: {error}"))
}

/// One bit for each signal that `subscribe` has caught.
static CAUGHT: AtomicU64 = AtomicU64::new(0);
/// One bit for each signal whose last occurrence had [`Signal::sent_to_group`].
static SENT_TO_GROUP: AtomicU64 = AtomicU64::new(0);

/// Records a caught signal. This is async-signal-safe.
fn record(signal: Signal) {
    let bit = 1 << signal.number;
    CAUGHT.fetch_or(bit, Ordering::Relaxed);
    if signal.sent_to_group {
        SENT_TO_GROUP.fetch_or(bit, Ordering::Relaxed);
    } else {
        SENT_TO_GROUP.fetch_and(!bit, Ordering::Relaxed);
    }
}

/// Returns whether `subscribe` has caught this signal, even if it has not delivered it yet.
pub(crate) fn was_caught(number: i32) -> bool {
    CAUGHT.load(Ordering::Relaxed) & (1 << number) != 0
}

/// Like [`was_caught`], but the whole process group must have received the last such signal.
pub(crate) fn was_sent_to_group(number: i32) -> bool {
    SENT_TO_GROUP.load(Ordering::Relaxed) & (1 << number) != 0
}

#[cfg(unix)]
mod imp {
    use super::{Failure, Signal, SignalSource, setup_error};
    pub(crate) use libc::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
    use nix::sys::signal::{SigSet, SigmaskHow, Signal as NixSignal};
    use signal_hook::iterator::{SignalsInfo, exfiltrator::WithRawSiginfo};
    use signal_hook_registry::register_sigaction;
    use std::os::unix::net::UnixStream;
    use std::pin::Pin;
    use std::{io, mem, ptr, thread};
    use tokio::io::{AsyncRead, ReadBuf};

    /// Installs a handler for a signal, and returns its source. This avoids `tokio::signal`,
    /// because Cargo would then enable that feature of tokio for the client libraries too.
    pub(super) fn sources(number: i32) -> io::Result<Vec<SignalSource>> {
        let (receiver, sender) = UnixStream::pair()?;
        receiver.set_nonblocking(true)?;
        let mut receiver = tokio::net::UnixStream::from_std(receiver)?;
        signal_hook::low_level::pipe::register(number, sender)?;

        Ok(vec![Box::new(move |cx| {
            // The handler writes a byte for each signal. Those that arrive together count as one.
            let mut buffer = [0; 64];
            let read = Pin::new(&mut receiver).poll_read(cx, &mut ReadBuf::new(&mut buffer));
            read.map(Result::ok)
        })])
    }

    /// Passes the given signals to `deliver` on a background thread. Signals that are ignored, for
    /// example by `nohup`, stay ignored.
    pub(crate) fn subscribe(
        numbers: &[i32],
        deliver: impl Fn(Signal) + Send + 'static,
    ) -> Result<(), Failure> {
        let numbers = numbers
            .iter()
            .copied()
            .filter(|number| !is_ignored(*number));
        let mut signals =
            SignalsInfo::<WithRawSiginfo>::new(numbers.clone()).map_err(setup_error)?;

        for number in numbers.clone() {
            // SAFETY: the handler only reads process IDs and updates atomics, which is
            // async-signal-safe.
            unsafe { register_sigaction(number, |info| super::record(to_signal(info))) }
                .map_err(setup_error)?;
        }

        let forward = move || {
            for info in &mut signals {
                deliver(to_signal(&info));
            }
        };
        with_all_blocked(|| thread::Builder::new().spawn(forward)).map_err(setup_error)?;

        // The signals may be blocked, and at least one thread must be able to receive them.
        let set: SigSet = numbers.flat_map(NixSignal::try_from).collect();
        set.thread_unblock()
            .map_err(|errno| setup_error(errno.into()))
    }

    fn to_signal(info: &libc::siginfo_t) -> Signal {
        Signal {
            number: info.si_signo,
            // SAFETY: the kernel initializes the whole structure.
            sender: unsafe { info.si_pid() },
            sent_to_group: is_from_terminal(info),
        }
    }

    #[cfg(target_os = "linux")]
    fn is_from_terminal(info: &libc::siginfo_t) -> bool {
        use nix::unistd::{getpid, getsid};
        // The kernel sends a terminal's signals to the whole foreground group. The exception is a
        // hangup, which at first reaches only the session leader.
        let is_hangup = info.si_signo == SIGHUP && getsid(None) == Ok(getpid());
        info.si_code == libc::SI_KERNEL && !is_hangup
    }

    /// Other systems do not distinguish the terminal from `kill`, so assume that SIGINT and SIGQUIT
    /// come from the terminal.
    #[cfg(not(target_os = "linux"))]
    fn is_from_terminal(info: &libc::siginfo_t) -> bool {
        matches!(info.si_signo, SIGINT | SIGQUIT)
    }

    /// Calls `spawn` with all signals blocked, so that a new thread inherits that mask.
    fn with_all_blocked<T>(spawn: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let previous = SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK)?;
        let result = spawn();
        previous.thread_set_mask()?;
        result
    }

    /// Terminates this process by a signal. Exiting with 128 + N is not equivalent: a shell would
    /// continue its script after Ctrl+C, and systemd would mark a stopped unit as failed.
    ///
    /// This returns if the process is PID 1, which ignores the signal.
    pub(crate) fn reraise(number: i32) {
        set_default(number);
        let _ = signal_hook::low_level::raise(number);
    }

    /// Restores the default action of a signal.
    pub(crate) fn set_default(number: i32) {
        // SAFETY: this installs no handler.
        unsafe { libc::signal(number, libc::SIG_DFL) };
    }

    pub(crate) fn is_ignored(number: i32) -> bool {
        action(number).sa_sigaction == libc::SIG_IGN
    }

    fn action(number: i32) -> libc::sigaction {
        // SAFETY: all zeros is a valid `sigaction`, and the call only writes to it.
        unsafe {
            let mut action = mem::zeroed();
            libc::sigaction(number, ptr::null(), &mut action);
            action
        }
    }
}

#[cfg(windows)]
mod imp {
    use super::{Failure, Signal, SignalSource, Signals, setup_error};
    use std::{io, thread};
    use tokio::signal::windows::{ctrl_break, ctrl_c, ctrl_close, ctrl_shutdown};

    // Linux's numbers, so that exit codes are the same.
    pub(crate) const SIGHUP: i32 = 1;
    pub(crate) const SIGINT: i32 = 2;
    pub(crate) const SIGQUIT: i32 = 3;
    pub(crate) const SIGTERM: i32 = 15;

    /// Windows reports an interrupt with the exit code alone.
    pub(crate) fn reraise(_number: i32) {}

    pub(crate) fn is_ignored(_number: i32) -> bool {
        false
    }

    macro_rules! source {
        ($stream:expr) => {{
            let mut stream = $stream;
            Box::new(move |cx: &mut std::task::Context<'_>| stream.poll_recv(cx))
        }};
    }

    pub(super) fn sources(number: i32) -> io::Result<Vec<SignalSource>> {
        Ok(match number {
            SIGINT => vec![source!(ctrl_c()?)],
            SIGTERM => vec![
                source!(ctrl_break()?),
                source!(ctrl_close()?),
                source!(ctrl_shutdown()?),
            ],
            _ => Vec::new(),
        })
    }

    /// Passes the given signals to `deliver` on a background thread.
    pub(crate) fn subscribe(
        numbers: &[i32],
        deliver: impl Fn(Signal) + Send + 'static,
    ) -> Result<(), Failure> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_io()
            .build()
            .map_err(setup_error)?;
        let mut signals = runtime.block_on(async { Signals::new(numbers) })?;

        let forward = move || loop {
            let signal = Signal {
                number: runtime.block_on(signals.next()),
                sender: 0,
                sent_to_group: true,
            };
            super::record(signal);
            deliver(signal);
        };
        thread::Builder::new().spawn(forward).map_err(setup_error)?;
        Ok(())
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use libc::{SI_KERNEL, SI_USER, SIGUSR2};

    /// Sends SIGUSR2 to this thread, from the origin `code`. The handler runs before this returns.
    fn raise_from(code: i32) {
        // SAFETY: all zeros is a valid `siginfo_t`, and the call only reads it.
        let result = unsafe {
            let mut info: libc::siginfo_t = std::mem::zeroed();
            info.si_code = code;
            let process = libc::getpid();
            let thread = libc::syscall(libc::SYS_gettid);
            libc::syscall(libc::SYS_rt_tgsigqueueinfo, process, thread, SIGUSR2, &info)
        };
        assert_eq!(result, 0, "{}", io::Error::last_os_error());
    }

    #[test]
    fn origin_of_a_signal_is_known_before_its_delivery() {
        // The background thread never gets past the first signal.
        let stall = |_| loop {
            std::thread::park();
        };
        assert!(subscribe(&[SIGUSR2], stall).is_ok());

        for (origin, is_terminal) in [(SI_USER, false), (SI_KERNEL, true), (SI_USER, false)] {
            raise_from(origin);
            assert!(was_caught(SIGUSR2));
            assert_eq!(was_sent_to_group(SIGUSR2), is_terminal);
        }
    }
}
