//! The background task of a client. It connects, reads replies, fires timeouts and flushes writes.

use super::state::SharedClient;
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
const MAX_SLEEP: Micros = 60_000_000;
/// Keeps the jitter between two clock readings from resetting the timer.
const TIMER_SLACK: Duration = Duration::from_micros(100);
const RESTART_DELAY: Duration = Duration::from_millis(10);

/// Drives a client until its session is over.
pub(super) async fn run(shared: Arc<SharedClient>) {
    // Without a driver, calls would hang and lost locks would go unreported.
    while tokio::spawn(drive(shared.clone())).await.is_err() {
        worker::log(|| tracing::error!("client driver panicked, restarting it"));
        sleep(RESTART_DELAY).await;
    }
}

async fn drive(shared: Arc<SharedClient>) {
    let mut buffer = vec![0; READ_BUFFER_BYTES];
    while drive_until_timeout(&shared, &mut buffer).await {
        // After the process was paused, replies that have arrived in the meantime must take
        // precedence over timeouts.
        poll_sockets().await;
    }
}

/// Returns once the runtime has updated the readiness of its sockets.
async fn poll_sockets() {
    // A yield ends at any wake-up, and callers wake the driver's task, so another task must yield.
    let _ = tokio::spawn(tokio::task::yield_now()).await;
}

/// Fires due timeouts, then performs I/O until the next one. Returns false if the session is over.
async fn drive_until_timeout(shared: &SharedClient, buffer: &mut [u8]) -> bool {
    let mut timer = pin!(sleep(Duration::from_micros(MAX_SLEEP)));
    let mut armed = Timestamp(clock::now()) + MAX_SLEEP;
    let mut timeouts_due = true;

    poll_fn(|cx| {
        let deadline = shared.with(|state, now| {
            state.poll_input(cx, buffer, now);
            if timeouts_due {
                timeouts_due = false;
                state.session.handle_timeout(now);
            }
            state.finish_iteration(armed, now)
        });
        let Some(deadline) = deadline.flatten() else {
            return Poll::Ready(false);
        };
        armed = deadline;

        // Tokio's clock stops during a system suspend, so the timer can be late even if the
        // deadline is unchanged.
        let remaining = Duration::from_micros(deadline - Timestamp(clock::now()));
        if remaining.is_zero() {
            return Poll::Ready(true);
        }

        let wake_at = Instant::now() + remaining;
        if wake_at + TIMER_SLACK < timer.deadline() {
            timer.as_mut().reset(wake_at);
        }

        ready!(timer.as_mut().poll(cx));
        Poll::Ready(true)
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::net::{TcpListener, TcpStream};

    #[tokio::test]
    async fn wake_up_by_a_caller_does_not_hide_a_reply() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        let socket = TcpStream::connect(address).expect("a connection");
        let (mut server, _) = listener.accept().expect("a connection");
        server.write_all(b"T").expect("a write");
        socket.peek(&mut [0]).expect("the reply");
        socket.set_nonblocking(true).expect("a mode");
        let driver = async move {
            let socket = tokio::net::TcpStream::from_std(socket).expect("a socket");
            let mut polled = pin!(poll_sockets());
            poll_fn(|cx| {
                cx.waker().wake_by_ref();
                polled.as_mut().poll(cx)
            })
            .await;
            socket.try_read(&mut [0]).ok()
        };
        assert_eq!(tokio::spawn(driver).await.ok(), Some(Some(1)));
    }
}
