//! A timer on the suspend-aware [`clock`](super::clock).
//!
//! tokio's timers stop during suspend, and make the kernel arm a timer for every `epoll_wait`.
//! Linux and Android therefore use a timerfd. Other platforms fall back to short tokio sleeps.

use std::io;
use std::task::Context;

const NEVER: u64 = u64::MAX;

/// A one-shot timer whose deadlines are in microseconds.
pub(crate) struct Timer {
    inner: imp::Timer,
    /// The deadline that `inner` is set to, or [`NEVER`].
    armed_for: u64,
}

impl Timer {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self {
            inner: imp::Timer::new()?,
            armed_for: NEVER,
        })
    }

    /// Wakes `cx` at `deadline` or earlier, so the caller must check the time when it is woken.
    ///
    /// A timer that is armed for an earlier time is left as it is, which saves a system call.
    pub(crate) fn wake_by(&mut self, deadline: u64, cx: &mut Context<'_>) {
        // A timer that has fired is no longer armed.
        if self.armed_for != NEVER && self.inner.poll_expired(cx) {
            self.armed_for = NEVER;
        }

        if deadline < self.armed_for {
            self.inner.arm(deadline);
            self.armed_for = deadline;
            // Poll to register the waker. If the timer has already fired, no wake-up will follow,
            // so wake the caller here.
            if self.inner.poll_expired(cx) {
                self.armed_for = NEVER;
                cx.waker().wake_by_ref();
            }
        }
    }
}

#[cfg(any(target_os = "linux", target_os = "android"))]
mod imp {
    use rustix::fd::OwnedFd;
    use rustix::time::{
        Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
        timerfd_settime,
    };
    use std::io;
    use std::task::{Context, Poll};
    use tokio::io::Interest;
    use tokio::io::unix::AsyncFd;

    pub(super) struct Timer(AsyncFd<OwnedFd>);

    impl Timer {
        #[allow(
            deprecated,
            reason = "sound for OwnedFd, and the replacement is unsafe"
        )]
        pub(super) fn new() -> io::Result<Self> {
            let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
            let timer = timerfd_create(TimerfdClockId::Boottime, flags)?;
            AsyncFd::with_interest(timer, Interest::READABLE).map(Self)
        }

        pub(super) fn arm(&mut self, deadline: u64) {
            let value = Itimerspec {
                it_interval: Timespec::default(),
                it_value: Timespec {
                    tv_sec: (deadline / 1_000_000) as _,
                    // A time of zero would disarm the timer, so use at least one nanosecond.
                    tv_nsec: (deadline % 1_000_000 * 1000).max(1) as _,
                },
            };
            timerfd_settime(&self.0, TimerfdTimerFlags::ABSTIME, &value)
                .expect("the descriptor and the time are valid");
        }

        pub(super) fn poll_expired(&mut self, cx: &mut Context<'_>) -> bool {
            let Poll::Ready(Ok(mut guard)) = self.0.poll_read_ready(cx) else {
                return false;
            };
            // Arming resets the expiration count, so there is no need to read it.
            guard.clear_ready();
            true
        }
    }
}

#[cfg(not(any(target_os = "linux", target_os = "android")))]
mod imp {
    use std::io;
    use std::pin::Pin;
    use std::task::Context;
    use std::time::Duration;
    use tokio::time::{Sleep, sleep};

    /// Tokio's timer stops during a suspend. Firing at least this often bounds how late a deadline
    /// is noticed after resuming.
    const MAX_SLEEP: Duration = Duration::from_secs(1);

    pub(super) struct Timer(Pin<Box<Sleep>>);

    impl Timer {
        pub(super) fn new() -> io::Result<Self> {
            Ok(Self(Box::pin(sleep(Duration::ZERO))))
        }

        pub(super) fn arm(&mut self, deadline: u64) {
            let micros = deadline.saturating_sub(crate::sys::clock::now());
            self.0
                .set(sleep(Duration::from_micros(micros).min(MAX_SLEEP)));
        }

        pub(super) fn poll_expired(&mut self, cx: &mut Context<'_>) -> bool {
            self.0.as_mut().poll(cx).is_ready()
        }
    }
}
