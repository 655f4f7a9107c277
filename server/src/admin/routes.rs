//! Routes and handlers. Only GET and HEAD are supported.

use super::auth::{Auth, METRICS_PATH};
use super::json::{HoldersBody, IncidentsBody, LocksBody, StatusBody, UsersBody};
use super::metrics::{self, Format};
use super::page;
use super::problems;
use super::query::QueryParams;
use crate::commands::QueueJson;
use axum::extract::{RawQuery, Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use fairlock::__internal::engine::incidents::{IncidentFilter, IncidentKind};
use fairlock::__internal::server::ServerView;
use serde_json::json;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// The time limit for reading statistics or a list. Listing locks may scan millions of keys.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit for the probes `/healthz` and `/readyz`.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that a request may wait for a free thread before it gets a 503.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(1);

// Each kind of request has its own threads. Otherwise slow listings could delay a liveness probe
// and get a healthy server restarted.
const PROBE_THREADS: usize = 1;
const STATS_THREADS: usize = 1;
const LIST_THREADS: usize = 2;
pub(super) const BLOCKING_THREADS: usize = PROBE_THREADS + STATS_THREADS + LIST_THREADS;

/// The state that all handlers share.
struct App {
    view: ServerView,
    auth: Auth,
    probes: ReadPool,
    stats: ReadPool,
    lists: ReadPool,
}

impl App {
    fn new(view: ServerView, auth: Auth) -> App {
        App {
            view,
            auth,
            probes: ReadPool::new(PROBE_THREADS, PROBE_TIMEOUT),
            stats: ReadPool::new(STATS_THREADS, READ_TIMEOUT),
            lists: ReadPool::new(LIST_THREADS, READ_TIMEOUT),
        }
    }
}

/// Runs blocking reads of the server's state, with a concurrency limit and a timeout.
struct ReadPool {
    permits: Arc<Semaphore>,
    read_timeout: Duration,
}

impl ReadPool {
    fn new(threads: usize, read_timeout: Duration) -> ReadPool {
        ReadPool {
            permits: Arc::new(Semaphore::new(threads)),
            read_timeout,
        }
    }

    /// Runs `read` on a blocking thread, once one of this pool's threads is free. `read` returns
    /// `None` if the view does, as when the server has stopped.
    async fn run<T: Send + 'static>(
        &self,
        view: &ServerView,
        read: impl FnOnce(&ServerView) -> Option<T> + Send + 'static,
    ) -> HttpResult<T> {
        let unavailable = |text: &str| HttpError::new(StatusCode::SERVICE_UNAVAILABLE, text);
        let acquire = Arc::clone(&self.permits).acquire_owned();
        let Ok(Ok(permit)) = timeout(QUEUE_TIMEOUT, acquire).await else {
            return Err(unavailable("too many concurrent requests"));
        };

        // A blocking task cannot be aborted. Instead, the view yields `None` once `alive` is
        // dropped, so a long scan ends at its next step after a timeout or a disconnect.
        let alive = Arc::new(());
        let view = view.while_alive(&alive);
        let task = tokio::task::spawn_blocking(move || {
            // The thread stays occupied until `read` returns, even if the request is gone.
            let _permit = permit;
            read(&view)
        });

        match timeout(self.read_timeout, task).await {
            Ok(Ok(Some(result))) => Ok(result),
            Ok(Ok(None)) => Err(unavailable("server is not running")),
            Ok(Err(_)) => Err(HttpError::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "internal error; see the server log",
            )),
            Err(_) => Err(unavailable("timed out reading server state")),
        }
    }
}

/// The remote address of a request.
#[derive(Clone, Copy)]
pub(super) struct RemoteAddress(pub(super) SocketAddr);

/// Marks the response to a request that [`Auth`] has allowed. The accept loop in
/// [`super::http`] prefers not to evict the connections of such responses.
#[derive(Clone, Copy)]
pub(super) struct Authenticated;

type AppState = State<Arc<App>>;

type HttpResult<T> = Result<T, HttpError>;

pub(super) fn router(view: ServerView, auth: Auth) -> Router {
    let app = Arc::new(App::new(view, auth));
    let protected = Router::new()
        .route("/", get(dashboard))
        .route(METRICS_PATH, get(metrics))
        .route("/status.json", get(status))
        .route("/users.json", get(users))
        .route("/locks.json", get(locks))
        .route("/holders.json", get(holders))
        .route("/waiters.json", get(waiters))
        .route("/incidents.json", get(incidents))
        .fallback(not_found)
        .layer(middleware::from_fn_with_state(app.clone(), authenticate));

    // Probes need no credentials.
    Router::new()
        .route("/healthz", get(health))
        .route("/readyz", get(readiness))
        .merge(protected)
        .layer(middleware::map_response(security_headers))
        .with_state(app)
}

async fn authenticate(State(app): AppState, request: Request, next: Next) -> Response {
    let peer = request
        .extensions()
        .get::<RemoteAddress>()
        .map(|remote| remote.0);
    let secrets = app.view.admin_secrets();
    let path = request.uri().path();
    let refusal = app.auth.refusal(&secrets, path, request.headers(), peer);
    if let Some(response) = refusal {
        return response;
    }

    let mut response = next.run(request).await;
    response.extensions_mut().insert(Authenticated);
    response
}

/// Disables caching, framing, MIME sniffing, cross-origin reads and scripts.
async fn security_headers(mut response: Response) -> Response {
    const FIXED: [(HeaderName, &str); 6] = [
        (header::CACHE_CONTROL, "no-store"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::X_FRAME_OPTIONS, "DENY"),
        (header::REFERRER_POLICY, "no-referrer"),
        (
            HeaderName::from_static("cross-origin-resource-policy"),
            "same-origin",
        ),
        (
            HeaderName::from_static("cross-origin-opener-policy"),
            "same-origin",
        ),
    ];

    let headers = response.headers_mut();
    for (name, value) in FIXED {
        headers.insert(name, HeaderValue::from_static(value));
    }

    // Keep an existing policy. The dashboard sets its own, which allows its script.
    headers
        .entry(header::CONTENT_SECURITY_POLICY)
        .or_insert(HeaderValue::from_static(
            "default-src 'none'; frame-ancestors 'none'",
        ));
    response
}

/// Serves the dashboard with a fresh Content Security Policy nonce.
async fn dashboard() -> HttpResult<Response> {
    let mut random = [0; 16];
    getrandom::fill(&mut random)
        .map_err(|error| HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    let nonce: String = random.iter().map(|byte| format!("{byte:02x}")).collect();

    let policy = format!(
        "default-src 'none'; script-src 'nonce-{nonce}'; style-src 'nonce-{nonce}'; connect-src 'self'; img-src data:; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    let html = page::render(&nonce);
    Ok(([(header::CONTENT_SECURITY_POLICY, policy)], Html(html)).into_response())
}

async fn metrics(State(app): AppState, headers: HeaderMap) -> HttpResult<Response> {
    let accept = headers
        .get(header::ACCEPT)
        .and_then(|accept| accept.to_str().ok());
    let format = Format::negotiate(accept.unwrap_or_default());

    let auth_failures = app.auth.failures();
    let read = move |view: &ServerView| metrics::render(view, format, auth_failures);
    let text = app.stats.run(&app.view, read).await?;
    Ok(([(header::CONTENT_TYPE, format.content_type())], text).into_response())
}

/// Succeeds if the server's state can be read in time.
async fn health(State(app): AppState) -> HttpResult<&'static str> {
    app.probes.run(&app.view, ServerView::status).await?;
    Ok("ok\n")
}

/// Succeeds on the active node and on synced standbys.
async fn readiness(State(app): AppState) -> HttpResult<(StatusCode, String)> {
    let node = app.probes.run(&app.view, ServerView::status).await?;
    let role = node.role;
    Ok(match (node.not_ready, node.journal_error) {
        (None, None) => (StatusCode::OK, format!("ready: {role}\n")),
        // A node with a failing journal still serves requests, so it stays ready.
        (None, Some(reason)) => (StatusCode::OK, format!("ready: {role}, but {reason}\n")),
        (Some(reason), _) => (
            StatusCode::SERVICE_UNAVAILABLE,
            format!("not ready: {reason}\n"),
        ),
    })
}

async fn status(State(app): AppState) -> HttpResult<Json<StatusBody>> {
    let read = |view: &ServerView| {
        let top_keys = view.top_keys()?;
        let filter = IncidentFilter {
            kind: Some(IncidentKind::SplitBrain),
            ..IncidentFilter::default()
        };
        let split_brain = view.incidents(filter, 1)?.pop().map(|latest| latest.age);

        let node = view.status()?;
        Some(StatusBody::new(
            &node,
            problems::collect(view, &node)?,
            &top_keys,
            view.uptime(),
            split_brain,
        ))
    };

    app.stats.run(&app.view, read).await.map(Json)
}

async fn users(State(app): AppState) -> HttpResult<Json<UsersBody>> {
    let users = app.stats.run(&app.view, ServerView::users).await?;
    Ok(Json(UsersBody::new(users)))
}

async fn locks(State(app): AppState, RawQuery(query): RawQuery) -> HttpResult<Json<LocksBody>> {
    let query = QueryParams::parse(query.as_deref(), &["prefix", "user", "after", "limit"])?;
    let user = query.value("user", "a user name", |text| Some(text.to_owned()))?;
    let prefix = query.bytes("prefix")?.unwrap_or_default();
    let after = query.bytes("after")?;
    let limit = query.limit()?;

    let list =
        move |view: &ServerView| view.locks(&prefix, user.as_deref(), after.as_deref(), limit);
    let page = app.lists.run(&app.view, list).await?;
    Ok(Json(page.into()))
}

async fn holders(State(app): AppState, RawQuery(query): RawQuery) -> HttpResult<Json<HoldersBody>> {
    let query = QueryParams::parse(query.as_deref(), &["key", "after", "limit"])?;
    let key = query.key()?;
    let after = query.token("after")?;
    let limit = query.limit()?;

    let list = move |view: &ServerView| view.holders(&key, after, limit);
    let page = app.lists.run(&app.view, list).await?;
    Ok(Json(page.into()))
}

async fn waiters(State(app): AppState, RawQuery(query): RawQuery) -> HttpResult<Json<QueueJson>> {
    let query = QueryParams::parse(query.as_deref(), &["key", "limit"])?;
    let key = query.key()?;
    let limit = query.limit()?;

    let list = move |view: &ServerView| {
        let queue = view.waiters(&key, limit)?;
        Some(QueueJson::from_view(&key, &queue))
    };
    app.lists.run(&app.view, list).await.map(Json)
}

async fn incidents(
    State(app): AppState,
    RawQuery(query): RawQuery,
) -> HttpResult<Json<IncidentsBody>> {
    let known = ["kind", "key", "prefix", "before", "limit"];
    let query = QueryParams::parse(query.as_deref(), &known)?;

    let expected_kind = format!(
        "one of {}",
        IncidentKind::ALL.map(IncidentKind::as_str).join(", ")
    );
    let filter = IncidentFilter {
        kind: query.value("kind", &expected_kind, parse_incident_kind)?,
        key: query.bytes("key")?,
        prefix: query.bytes("prefix")?,
        before: query.value("before", "an incident ID", |text| text.parse().ok())?,
    };
    let limit = query.limit()?;

    // The extra entry shows whether there is another page.
    let list = move |view: &ServerView| view.incidents(filter, limit + 1);
    let latest = app.lists.run(&app.view, list).await?;
    Ok(Json(IncidentsBody::new(&latest, limit)))
}

fn parse_incident_kind(text: &str) -> Option<IncidentKind> {
    IncidentKind::ALL
        .into_iter()
        .find(|kind| kind.as_str() == text)
}

async fn not_found() -> HttpError {
    HttpError::new(
        StatusCode::NOT_FOUND,
        "not found; try /, /metrics, /healthz, /readyz, /status.json, /locks.json, /holders.json, \
         /waiters.json, /users.json or /incidents.json",
    )
}

/// An error response.
struct HttpError {
    status: StatusCode,
    text: String,
}

impl HttpError {
    fn new(status: StatusCode, text: impl Into<String>) -> HttpError {
        HttpError {
            status,
            text: text.into(),
        }
    }
}

/// An invalid query string.
impl From<String> for HttpError {
    fn from(text: String) -> HttpError {
        HttpError::new(StatusCode::BAD_REQUEST, text)
    }
}

impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        (self.status, Json(json!({ "error": self.text }))).into_response()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    const TIMEOUT: Duration = Duration::from_secs(30);

    /// Lists that fill their pool do not block probes or statistics, and they stop when their
    /// requests are dropped.
    #[test]
    fn slow_lists_are_isolated_and_cancellable() {
        let server = fairlock::Server::builder()
            .listen("127.0.0.1:0")
            .ephemeral()
            .start_blocking()
            .expect("start");
        let app = Arc::new(App::new(
            fairlock::__internal::server::view(&server),
            Auth::new(&fairlock::server::Settings::default()),
        ));

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(BLOCKING_THREADS)
            .build()
            .expect("a runtime");
        let (started_tx, started_rx) = mpsc::channel();
        let (finished_tx, finished_rx) = mpsc::channel();

        runtime.block_on(async {
            // Starts a list that runs until it is cancelled, which makes `status` return `None`.
            let spawn_list = || {
                let app = Arc::clone(&app);
                let started_tx = started_tx.clone();
                let finished_tx = finished_tx.clone();
                tokio::spawn(async move {
                    let endless = move |view: &ServerView| {
                        started_tx.send(()).expect("send");
                        while view.status().is_some() {
                            std::thread::sleep(Duration::from_millis(1));
                        }
                        finished_tx.send(()).expect("send");
                        None::<()>
                    };
                    app.lists.run(&app.view, endless).await.map(drop)
                })
            };

            // Occupy every thread of the list pool.
            let in_flight: Vec<_> = (0..LIST_THREADS).map(|_| spawn_list()).collect();
            // Yield so that the tasks can spawn their blocking work.
            for _ in 0..LIST_THREADS {
                tokio::task::yield_now().await;
                started_rx.recv_timeout(TIMEOUT).expect("list starts");
            }

            // Another list is refused.
            let one_more = app.lists.run(&app.view, |_| Some(())).await;
            let error = one_more.expect_err("pool is full");
            assert_eq!(error.status, StatusCode::SERVICE_UNAVAILABLE);
            assert_eq!(error.text, "too many concurrent requests");

            // The other pools still respond.
            let probe = app.probes.run(&app.view, ServerView::status).await;
            assert!(probe.is_ok());
            let stats = app.stats.run(&app.view, ServerView::status).await;
            assert!(stats.is_ok());

            // Simulate the clients disconnecting.
            for list in in_flight {
                list.abort();
                assert!(list.await.is_err_and(|error| error.is_cancelled()));
            }
            for _ in 0..LIST_THREADS {
                finished_rx
                    .recv_timeout(TIMEOUT)
                    .expect("list is cancelled");
            }

            let next = app.lists.run(&app.view, |_| Some(())).await;
            assert!(next.is_ok(), "permits were released");
        });

        server.stop_blocking().expect("stop");
    }
}
