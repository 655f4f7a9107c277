//! The embedded server API.
//!
//! The server has its own thread, so it works with any async runtime or with none.

use super::command::{CommandSender, DriverCommand};
use super::error::ServerError;
use super::settings::{ClientAuth, Settings};
use super::startup::{self, ServerChannels};
use super::view::ServerView;
use super::{listener, log};
use crate::client::runtime::block;
use crate::sys::fork;
use fairlock_engine::secret::Secret;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::thread::JoinHandle;
use std::time::Duration;
use std::{io, mem};
use tokio::sync::{mpsc, oneshot, watch};

/// A lock server running on a background thread of this process.
///
/// Dropping it shuts it down gracefully and blocks until the thread exits. In async code, call
/// [`stop`](Self::stop) instead.
///
/// It logs through `tracing`. A subscriber that is installed before the server starts is called on
/// another thread, so it may block: while 1,024 events are waiting, the server drops and counts
/// further ones.
///
/// # Examples
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let server = fairlock::Server::builder().start_blocking()?;
/// println!("listening on {}", server.address());
/// server.stop_blocking()?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "dropping a Server stops it"]
pub struct Server {
    view: ServerView,
    thread: ServerThread,
}

impl Server {
    /// Returns a builder. By default the server listens on a free loopback port and persists
    /// nothing.
    pub fn builder() -> ServerBuilder {
        ServerBuilder {
            settings: Settings::default(),
            log_directly: false,
        }
    }

    /// Reserves an unused loopback address for a server that this process starts later.
    ///
    /// Use it to build a cluster's peer list before starting the nodes. The reservation lasts until
    /// a server uses it or the process exits.
    ///
    /// # Examples
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use fairlock::Server;
    ///
    /// let peers = (0..3)
    ///     .map(|_| Ok(Server::free_address()?.to_string()))
    ///     .collect::<std::io::Result<Vec<String>>>()?;
    /// let nodes = peers
    ///     .iter()
    ///     .map(|node| Server::builder().cluster(&peers, node).start_blocking())
    ///     .collect::<Result<Vec<Server>, _>>()?;
    /// let client = fairlock::blocking::Client::new(peers)?;
    /// let lock = client.acquire("order:42")?;
    /// # drop((lock, nodes));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if no socket can be bound.
    pub fn free_address() -> io::Result<SocketAddr> {
        listener::reserve_address()
    }

    /// Returns the bound address, including the assigned port if port 0 was requested.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.view.address()
    }

    /// Requests a reload of the secret, users and TLS files, without waiting for it.
    ///
    /// The server also reloads them when they change. If a file is invalid, it logs an error and
    /// keeps the previous contents.
    pub fn reload(&self) {
        // A forked child does nothing. Sending would wake the parent's runtime by writing to an
        // inherited descriptor.
        if !self.thread.is_inherited() {
            self.thread.reload.send_replace(());
        }
    }

    /// Waits until the server stops because of a fatal error. [`stop`](Self::stop) then returns
    /// that error. In a forked child, where the server does not run, this returns immediately.
    ///
    /// This method is cancel safe.
    pub async fn stopped(&mut self) {
        // The receiver completes when the exiting thread drops the sender. Polling a completed
        // receiver would panic, so a second call skips it.
        if !self.thread.is_inherited() && !self.thread.exited.is_terminated() {
            let _ = (&mut self.thread.exited).await;
        }
    }

    /// Shuts the server down gracefully.
    ///
    /// An active node hands off to a standby if it has one; otherwise it rejects waiting requests.
    /// Pending replies are flushed for up to [`drain_timeout`](ServerBuilder::drain_timeout).
    /// Dropping the future still stops the server, and blocks until it has stopped. See
    /// "Clustering" in `docs/semantics.md`.
    ///
    /// # Errors
    ///
    /// Returns the fatal error if the server had already failed, or [`ServerError::Forked`] in a
    /// forked child.
    pub async fn stop(mut self) -> Result<(), ServerError> {
        self.thread.request_stop(DriverCommand::Shutdown)?;
        self.stopped().await;
        self.thread.join()
    }

    /// The blocking version of [`stop`](Self::stop).
    ///
    /// # Errors
    ///
    /// Returns the fatal error if the server had already failed, or [`ServerError::Forked`] in a
    /// forked child.
    pub fn stop_blocking(mut self) -> Result<(), ServerError> {
        self.thread.request_stop(DriverCommand::Shutdown)?;
        self.thread.join()
    }

    /// Simulates a crash, for tests: stops without a handoff and without notifying clients.
    ///
    /// # Errors
    ///
    /// Returns the fatal error if the server had already failed, or [`ServerError::Forked`] in a
    /// forked child.
    pub fn kill(mut self) -> Result<(), ServerError> {
        self.thread.request_stop(DriverCommand::Kill)?;
        self.thread.join()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if self.thread.request_stop(DriverCommand::Shutdown).is_ok()
            && let Err(error) = self.thread.join()
        {
            tracing::error!(%error, "server failed");
        }
    }
}

/// Returns a read-only handle to the server's metrics, cluster status, locks and queues.
pub fn view(server: &Server) -> ServerView {
    server.view.clone()
}

/// Configures and starts a [`Server`]. Values are validated when the server starts.
///
/// Common settings have their own methods. Use [`settings`](Self::settings) for the others.
///
/// # Examples
///
/// ```
/// # async fn example() -> Result<(), fairlock::ServerError> {
/// let server = fairlock::Server::builder()
///     .listen("127.0.0.1:0")
///     .max_lease(std::time::Duration::from_secs(60))
///     .start()
///     .await?;
/// server.stop().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct ServerBuilder {
    settings: Settings,
    log_directly: bool,
}

impl ServerBuilder {
    /// Replaces all settings, including those set by earlier calls.
    pub fn settings(mut self, settings: Settings) -> Self {
        self.settings = settings;
        self
    }

    /// Sets the listen address, as `host:port`. Port 0 picks a free port. The default is
    /// `127.0.0.1:0`, or the node's own address in a cluster.
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.settings.listen = Some(address.into());
        self
    }

    /// Persists locks and the fencing token term in this directory, creating it if necessary. See
    /// "Durability" in `docs/semantics.md`.
    pub fn data_dir(mut self, path: impl Into<PathBuf>) -> Self {
        self.settings.data_dir = Some(path.into());
        self.settings.ephemeral = false;
        self
    }

    /// Keeps all state in memory, so a restart loses every lock. This is the default.
    pub fn ephemeral(mut self) -> Self {
        self.settings.data_dir = None;
        self.settings.ephemeral = true;
        self
    }

    /// Sets the address sent to clients in redirects, as `host:port`.
    pub fn advertise(mut self, address: impl Into<String>) -> Self {
        self.settings.advertise = Some(address.into());
        self
    }

    /// Requires clients to authenticate. This shared secret (1 to 512 bytes) grants full access.
    pub fn secret(mut self, secret: impl Into<Vec<u8>>) -> Self {
        self.settings.secret = Some(Secret::new(secret));
        self
    }

    /// Reads the [`secret`](Self::secret) from a file, and reloads it when it changes. The file
    /// may have several secrets, one per line.
    pub fn secret_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.settings.secret_file = Some(path.into());
        self
    }

    /// Loads users and their permissions from a TOML file, and reloads it when it changes.
    /// `docs/security.md` describes the format.
    pub fn users_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.settings.users_file = Some(path.into());
        self
    }

    /// Requires TLS on all connections, using a PEM certificate chain and its private key.
    pub fn tls(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.settings.tls_cert = Some(certificate.into());
        self.settings.tls_key = Some(key.into());
        self
    }

    /// Verifies client certificates against the CAs in this PEM file.
    pub fn tls_client_ca(mut self, path: impl Into<PathBuf>) -> Self {
        self.settings.tls_client_ca = Some(path.into());
        self
    }

    /// Sets the client certificate policy. Certificates are required by default if
    /// [`tls_client_ca`](Self::tls_client_ca) is set.
    pub fn tls_client_auth(mut self, policy: ClientAuth) -> Self {
        self.settings.tls_client_auth = Some(policy);
        self
    }

    /// Allows listening on a non-loopback address without authentication. Off by default.
    pub fn insecure(mut self, insecure: bool) -> Self {
        self.settings.insecure = insecure;
        self
    }

    /// Sets the longest lease that a client may request. The default is 24 hours.
    pub fn max_lease(mut self, lease: Duration) -> Self {
        self.settings.max_lease = lease;
        self
    }

    /// Sets the time limit for a graceful shutdown. The default is 2 seconds.
    pub fn drain_timeout(mut self, timeout: Duration) -> Self {
        self.settings.drain_timeout = timeout;
        self
    }

    /// Joins a cluster. `peers` lists every node as `host:port`, highest priority first, and must
    /// be the same on all nodes. `node` is this server's entry.
    ///
    /// [`Server::free_address`] has an example.
    pub fn cluster<A: AsRef<str>>(
        mut self,
        peers: impl IntoIterator<Item = A>,
        node: impl Into<String>,
    ) -> Self {
        let peers: Vec<A> = peers.into_iter().collect();
        let peers: Vec<&str> = peers.iter().map(AsRef::as_ref).collect();
        self.settings.peers = Some(peers.join(","));
        self.settings.node = Some(node.into());
        self
    }

    /// Calls the subscriber on the server's threads, for a subscriber that never blocks.
    #[doc(hidden)]
    pub fn log_directly(mut self) -> Self {
        self.log_directly = true;
        self
    }

    /// Starts the server and waits until it accepts connections.
    ///
    /// A cluster may not have elected an active node by then. Dropping the future stops the server.
    ///
    /// # Errors
    ///
    /// Fails if a setting is invalid, the address cannot be bound, or the data directory or a
    /// configured file cannot be used. See [`ServerError`].
    pub async fn start(self) -> Result<Server, ServerError> {
        let (sender, started) = oneshot::channel();
        let thread = ServerThread::spawn(self, move |view| {
            let _ = sender.send(view);
        })?;

        thread.into_server(started.await.ok())
    }

    /// The blocking version of [`start`](Self::start).
    ///
    /// # Errors
    ///
    /// The same as for [`start`](Self::start).
    pub fn start_blocking(self) -> Result<Server, ServerError> {
        let (sender, started) = oneshot::channel();
        let thread = ServerThread::spawn(self, move |view| {
            let _ = sender.send(view);
        })?;

        let view = block(async { Ok(started.await.ok()) }).unwrap_or_default();
        thread.into_server(view)
    }
}

/// The thread that runs a server. Dropping it requests a shutdown without waiting for it.
#[derive(Debug)]
struct ServerThread {
    /// `None` once a stop has been requested.
    commands: Option<CommandSender>,
    reload: watch::Sender<()>,
    /// Completes when the thread exits and drops the sender. Nothing is ever sent.
    exited: oneshot::Receiver<()>,
    /// `None` once the thread has been joined.
    handle: Option<JoinHandle<Result<(), ServerError>>>,
    /// Differs from the current value in a forked child, where the thread does not exist.
    fork_generation: u32,
}

impl ServerThread {
    fn spawn(
        mut builder: ServerBuilder,
        on_started: impl FnOnce(ServerView) + Send + 'static,
    ) -> io::Result<Self> {
        // Default to a free port, because tests that run in parallel would collide on a fixed one.
        if builder.settings.listen.is_none() && builder.settings.node.is_none() {
            builder = builder.listen("127.0.0.1:0");
        }
        builder.settings.make_paths_absolute();

        let (sender, commands) = mpsc::unbounded_channel();
        let (reload, reloads) = watch::channel(());
        let (exit, exited) = oneshot::channel();
        let channels = ServerChannels {
            sender: sender.clone(),
            commands,
            reloads,
        };

        let log = if builder.log_directly {
            None
        } else {
            log::deferred()
        };
        let handle = crate::sys::thread::spawn("fairlock-node", move || {
            // Dropping `exit` completes `stopped()`. It is declared first and so dropped last,
            // which keeps the join that follows from blocking.
            let _exit = exit;
            let _log = log.as_ref().map(tracing::dispatcher::set_default);
            startup::run(builder.settings, channels, on_started)
        })?;

        Ok(Self {
            commands: Some(sender),
            reload,
            exited,
            handle: Some(handle),
            fork_generation: fork::generation(),
        })
    }

    /// Returns whether this process is a forked child of the one that runs the thread.
    fn is_inherited(&self) -> bool {
        self.fork_generation != fork::generation()
    }

    /// Completes the start. If `view` is `None`, the server has failed to start, and this joins the
    /// thread to return its error.
    fn into_server(mut self, view: Option<ServerView>) -> Result<Server, ServerError> {
        let Some(view) = view else {
            self.join()?;
            return Err(ServerError::Internal("stopped during startup".to_owned()));
        };
        Ok(Server { view, thread: self })
    }

    /// Sends `command`, unless a stop has already been requested. Does not wait. In a forked child,
    /// it leaks the thread's handles instead and fails.
    fn request_stop(&mut self, command: DriverCommand) -> Result<(), ServerError> {
        if self.is_inherited() {
            // The thread and the receivers belong to the parent process, and closing a channel
            // would wake the parent's runtime. So leak the handles. `reload` cannot be moved out,
            // but a leaked clone keeps its channel open when the field is dropped.
            mem::forget(self.commands.take());
            mem::forget(self.handle.take());
            mem::forget(self.reload.clone());
            return Err(ServerError::Forked);
        }

        if let Some(commands) = self.commands.take() {
            // Fails only if the server has already stopped.
            let _ = commands.send(command);
        }
        Ok(())
    }

    /// Waits for the thread and returns its result. Later calls succeed at once.
    fn join(&mut self) -> Result<(), ServerError> {
        match self.handle.take().map(JoinHandle::join) {
            None => Ok(()),
            Some(Ok(result)) => result,
            Some(Err(_)) => Err(ServerError::Internal("server thread panicked".to_owned())),
        }
    }
}

impl Drop for ServerThread {
    fn drop(&mut self) {
        let _ = self.request_stop(DriverCommand::Shutdown);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn panic_is_reported_by_stop() {
        let builder = Server::builder();
        let mut server = builder.start().await.unwrap();

        // `request_stop` sends any command. This one panics on the server's thread.
        let command = DriverCommand::Inspect(Box::new(|_| panic!("broken invariant")));
        server.thread.request_stop(command).unwrap();
        server.stopped().await;

        assert!(view(&server).status().is_none());
        let error = server.stop().await.unwrap_err();
        assert!(error.to_string().contains("broken invariant"), "{error}");
    }
}
