//! The background task of a client. It connects, reads replies, fires timeouts and flushes writes.
//!
//! Each time that the task is woken, it runs one *iteration* under the client's mutex: it passes
//! input to the session, writes the resulting requests, and learns its next deadline. When that
//! deadline arrives, the task first reads its sockets once more, and only then fires the timeouts.

use super::state::{Callbacks, SharedClient};
use crate::sys::clock;
use crate::worker;
use fairlock_session::{Micros, Timestamp};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const READ_BUFFER_BYTES: usize = 16 * 1024;
/// The timer's initial duration. Iterations only ever move the timer earlier.
const MAX_SLEEP: Micros = 60_000_000;
/// The timer is reset only if that makes it earlier by more than this. Converting a deadline to
/// tokio's clock gives a slightly different result each time, which must not cause a reset.
const TIMER_SLACK: Duration = Duration::from_micros(100);
/// Keeps a driver that panics repeatedly from spinning.
const RESTART_DELAY: Duration = Duration::from_millis(10);

/// Drives a client until its session is over.
pub(super) async fn run(shared: Arc<SharedClient>) {
    // Without a driver, calls would hang and lost locks would go unreported. So run the driver in a
    // task of its own, and restart it if it panics.
    while tokio::spawn(drive(shared.clone())).await.is_err() {
        worker::log(|| tracing::error!("client driver panicked, restarting it"));
        sleep(RESTART_DELAY).await;
    }
}

async fn drive(shared: Arc<SharedClient>) {
    let mut buffer = vec![0; READ_BUFFER_BYTES];
    while let Stop::Deadline = drive_until_deadline(&shared, &mut buffer).await {
        // If the process was paused, a timeout can be due although its reply has arrived. Let tokio
        // notice such replies, so that the next iteration reads them before it fires the timeouts.
        poll_sockets().await;
    }
}

/// Returns once the runtime has updated the readiness of its sockets.
async fn poll_sockets() {
    // Tokio polls the sockets before it wakes a task that has yielded. But any other wake-up also
    // ends a yield, and callers wake the driver's task at any time. So yield in a new task, which
    // nothing else can wake, and wait for that task.
    let _ = tokio::spawn(tokio::task::yield_now()).await;
}

/// The reason that [`drive_until_deadline`] returned.
enum Stop {
    Deadline,
    SessionOver,
}

/// Runs iterations until the next deadline arrives or the session is over.
///
/// Only the first iteration fires timeouts, after it has read the sockets.
async fn drive_until_deadline(shared: &SharedClient, buffer: &mut [u8]) -> Stop {
    let mut timer = pin!(sleep(Duration::from_micros(MAX_SLEEP)));
    let mut armed = Timestamp(clock::now()) + MAX_SLEEP;
    let mut is_first_iteration = true;
    let mut callbacks = Callbacks::default();

    poll_fn(|cx| {
        let deadline = shared.with_as_driver(&mut callbacks, |state, now| {
            state.poll_input(cx, buffer, now);
            if is_first_iteration {
                is_first_iteration = false;
                state.handle_timeout(now);
            }
            state.finish_iteration(armed, now)
        });
        let Some(deadline) = deadline.flatten() else {
            return Poll::Ready(Stop::SessionOver);
        };
        armed = deadline;

        // Tokio's clock stops during a system suspend, so the timer can be late even if the
        // deadline is unchanged. Each iteration therefore measures the remaining time on the
        // suspend-aware clock, and moves the timer earlier if necessary.
        let remaining = Duration::from_micros(deadline - Timestamp(clock::now()));
        if remaining.is_zero() {
            return Poll::Ready(Stop::Deadline);
        }

        let wake_at = Instant::now() + remaining;
        if wake_at + TIMER_SLACK < timer.deadline() {
            timer.as_mut().reset(wake_at);
        }

        ready!(timer.as_mut().poll(cx));
        Poll::Ready(Stop::Deadline)
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};

    /// `poll_sockets` must let tokio notice a reply even if the driver's task is woken meanwhile.
    /// Otherwise the driver could time a request out although its reply has arrived.
    #[tokio::test]
    async fn wake_up_by_a_caller_does_not_hide_a_reply() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        let socket = TcpStream::connect(address).expect("a connection");
        let (mut server, _) = listener.accept().expect("a connection");

        // The blocking peek returns once the reply is in the socket's receive buffer.
        server.write_all(b"T").expect("a write");
        socket.peek(&mut [0]).expect("the reply");
        socket.set_nonblocking(true).expect("a mode");

        let driver = async move {
            let socket = tokio::net::TcpStream::from_std(socket).expect("a socket");

            // Wake the task on every poll, as a busy caller would.
            let mut polling = pin!(poll_sockets());
            poll_fn(|cx| {
                cx.waker().wake_by_ref();
                polling.as_mut().poll(cx)
            })
            .await;

            // `try_read` fails unless tokio has seen that the socket is readable.
            socket.try_read(&mut [0]).ok()
        };
        assert_eq!(tokio::spawn(driver).await.ok(), Some(Some(1)));
    }
}
