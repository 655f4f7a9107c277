//! The HTTP accept loop, with optional TLS, and limits on connections and their headers.

use super::routes::{Authenticated, RemoteAddress};
use axum::Router;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::middleware::{self, Next};
use fairlock::__internal::server::ServerView;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use std::cmp::Reverse;
use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::AbortHandle;
use tokio::time::{timeout, timeout_at};
use tokio_rustls::TlsAcceptor;

/// At this limit, each new connection evicts an open one.
const MAX_CONNECTIONS: usize = 64;

/// The time limit for a TLS handshake. The connection counts as idle until the handshake is done.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The first byte of every TLS connection.
const HANDSHAKE_RECORD: u8 = 0x16;

/// The time limit for request headers, which is also the keep-alive timeout.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_HEADER_BYTES: usize = 16 << 10;
const MAX_HEADERS: usize = 64;

/// A connection counts as busy for this long after an authenticated response, which may still be in
/// flight. Other responses get no grace: they are short, and unauthenticated clients must not be
/// able to keep every connection busy.
const RESPONSE_GRACE: Duration = Duration::from_secs(2);

/// After this time, a connection accepts no further requests.
const MAX_LIFETIME: Duration = Duration::from_secs(60);
/// The time that a connection has to finish its last response after [`MAX_LIFETIME`].
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The delay after a failed `accept`, usually caused by file descriptor exhaustion.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(200);

/// Accepts and serves connections until the process exits.
pub(super) async fn serve(listener: TcpListener, router: Router, view: ServerView) {
    let listener = match tokio::net::TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => {
            tracing::error!(%error, "cannot start admin endpoint");
            return;
        }
    };

    let mut connections: VecDeque<HttpConnection> = VecDeque::new();
    loop {
        let Ok((socket, peer)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_BACKOFF).await;
            continue;
        };

        connections.retain(|connection| !connection.task.is_finished());
        if connections.len() == MAX_CONNECTIONS {
            evict_one(&mut connections);
        }

        let activity = Arc::new(Activity::default());
        let router = with_tracking(router.clone(), Arc::clone(&activity), peer);
        let _ = socket.set_nodelay(true);
        let task = match view.admin_tls() {
            Some(config) => tokio::spawn(serve_tls(socket, config.into(), router)),
            None => tokio::spawn(serve_connection(socket, router)),
        };
        connections.push_back(HttpConnection {
            task: task.abort_handle(),
            source: peer.ip(),
            activity,
        });

        // A new connection counts as idle until its request has been read. Let its task run now, so
        // that a burst of later connections does not evict a health check before it is served.
        tokio::task::yield_now().await;
    }
}

/// Closes an idle connection, or the oldest overall if none is idle.
///
/// It takes the oldest one of the address with the most connections. A probe is idle throughout its
/// TLS handshake, so by age alone, a client that keeps reconnecting would evict every probe.
fn evict_one(connections: &mut VecDeque<HttpConnection>) {
    let now = Instant::now();
    let count_from = |source| {
        let sources = connections.iter().map(|connection| connection.source);
        sources.filter(|other| *other == source).count()
    };

    let index = (0..connections.len())
        .filter(|&index| connections[index].activity.is_idle(now))
        .min_by_key(|&index| Reverse(count_from(connections[index].source)))
        .unwrap_or(0);
    if let Some(connection) = connections.remove(index) {
        connection.task.abort();
    }
}

/// The accept loop's handle to an open connection.
struct HttpConnection {
    task: AbortHandle,
    source: IpAddr,
    activity: Arc<Activity>,
}

/// Tracks whether a connection is idle.
#[derive(Default)]
struct Activity(Mutex<RequestStage>);

#[derive(Default)]
enum RequestStage {
    #[default]
    Idle,
    InFlight,
    /// An authenticated request was answered at this time. See [`RESPONSE_GRACE`].
    Responded(Instant),
}

impl Activity {
    fn enter(&self, stage: RequestStage) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = stage;
    }

    fn is_idle(&self, now: Instant) -> bool {
        match *self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            RequestStage::Idle => true,
            RequestStage::InFlight => false,
            RequestStage::Responded(at) => now.saturating_duration_since(at) >= RESPONSE_GRACE,
        }
    }
}

/// Wraps the router to record one connection's activity and remote address.
fn with_tracking(router: Router, activity: Arc<Activity>, peer: SocketAddr) -> Router {
    let track = move |mut request: Request, next: Next| {
        let activity = Arc::clone(&activity);
        request.extensions_mut().insert(RemoteAddress(peer));
        async move {
            activity.enter(RequestStage::InFlight);
            let response = next.run(request).await;
            let stage = match response.extensions().get() {
                Some(Authenticated) => RequestStage::Responded(Instant::now()),
                None => RequestStage::Idle,
            };
            activity.enter(stage);
            response
        }
    };

    router.layer(middleware::from_fn(track))
}

/// Completes the TLS handshake and serves the connection. Plain HTTP gets only a refusal.
async fn serve_tls(socket: TcpStream, acceptor: TlsAcceptor, router: Router) {
    let deadline = tokio::time::Instant::now() + HANDSHAKE_TIMEOUT;

    let mut first = [0];
    let Ok(Ok(1)) = timeout_at(deadline, socket.peek(&mut first)).await else {
        return;
    };
    if first != [HANDSHAKE_RECORD] {
        let refusal = (
            StatusCode::BAD_REQUEST,
            [(header::CONNECTION, "close")],
            "this port requires TLS: use https://\n",
        );
        return serve_connection(socket, Router::new().fallback(refusal)).await;
    }

    if let Ok(Ok(stream)) = timeout_at(deadline, acceptor.accept(socket)).await {
        serve_connection(stream, router).await;
    }
}

/// Serves one connection until it closes or reaches [`MAX_LIFETIME`].
async fn serve_connection(socket: impl AsyncRead + AsyncWrite + Unpin, router: Router) {
    let service = TowerToHyperService::new(router);
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_headers(MAX_HEADERS)
        .max_buf_size(MAX_HEADER_BYTES)
        .serve_connection(TokioIo::new(socket), service);

    let mut connection = pin!(connection);
    tokio::select! {
        // Connection errors affect only this client.
        _ = &mut connection => return,
        () = tokio::time::sleep(MAX_LIFETIME) => connection.as_mut().graceful_shutdown(),
    }
    let _ = timeout(DRAIN_TIMEOUT, connection).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_detection() {
        let activity = Activity::default();
        let now = Instant::now();
        assert!(activity.is_idle(now));

        // A request in flight keeps the connection busy, however long it takes.
        activity.enter(RequestStage::InFlight);
        assert!(!activity.is_idle(now + MAX_LIFETIME));

        // After a response, it becomes idle only when the grace period ends.
        activity.enter(RequestStage::Responded(now));
        assert!(!activity.is_idle(now));
        assert!(activity.is_idle(now + RESPONSE_GRACE));
    }
}
