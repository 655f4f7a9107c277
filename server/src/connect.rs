//! Builds clients and acquire requests from command-line options.

use crate::arguments::{ConnectionOptions, LockOptions, ModeOptions, Renewal};
use crate::exit::{self, Failure, report};
use crate::text;
use crate::values::{self, KeyArg};
use fairlock::__internal::protocol::{Wait, limits};
use fairlock::__internal::{Block, DEFAULT_ROWS, Env, ServerList, parse_servers, servers_variable};
use fairlock::{
    Acquire, CancelHandle, Client, ClientBuilder, Error, FollowRedirects, HeldLock, Lock, LogLevel,
    LogRecord, Mode,
};
use std::io::{self, IsTerminal};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

const NODE_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a wait lasts before it is reported on a terminal.
const TERMINAL_NOTICE_DELAY: Duration = Duration::from_secs(5);
/// How long an unlimited wait lasts before it is reported, if stderr is not a terminal. It matches
/// the `long_wait` warning of the libraries, and is long because cron mails any output.
const UNATTENDED_NOTICE_DELAY: Duration = Duration::from_secs(40);

impl ConnectionOptions {
    /// Builds a client, which connects in the background.
    pub(crate) fn client(&self) -> Result<Client, Failure> {
        Ok(self.builder()?.build()?)
    }

    /// Builds a client that also applies `--retry-for`.
    pub(crate) fn acquire_client(&self, acquire: &LockOptions) -> Result<Client, Failure> {
        let mut builder = self.builder()?;
        if let Some(time) = acquire.retry_for {
            builder = builder.retry_for(time);
        }
        Ok(builder.build()?)
    }

    /// Builds a client that connects only to `server` and never fails over. The scheme and the
    /// secret of the configured URL still apply.
    pub(crate) fn single_node_client(&self, server: &str) -> Result<Client, Failure> {
        let list = self.server_list()?;
        let scheme = match list.tls {
            Some(true) => "fairlocks://",
            Some(false) => "fairlock://",
            None => "",
        };

        let mut builder = self
            .builder()?
            .servers(format!("{scheme}{server}"))
            // The caller reports this node's errors.
            .on_log(|_| ())
            .connect_timeout(NODE_CONNECT_TIMEOUT)
            .retry_for(NODE_CONNECT_TIMEOUT)
            .follow_redirects(FollowRedirects::Listed);
        if self.secret_file.is_none()
            && let Some(secret) = list.secret
        {
            builder = builder.secret(secret);
        }

        Ok(builder.build()?)
    }

    /// Returns the configured addresses, as `host:port`.
    pub(crate) fn addresses(&self) -> Result<Vec<String>, Failure> {
        let list = self.server_list()?;
        Ok(list.addresses.iter().map(ToString::to_string).collect())
    }

    fn server_list(&self) -> Result<ServerList, Failure> {
        let servers = self
            .servers()?
            .unwrap_or_else(|| limits::DEFAULT_ADDRESS.to_owned());
        Ok(parse_servers(&[servers])?)
    }

    /// Returns `--servers`, or else `FAIRLOCK_SERVERS`, which may contain a secret.
    fn servers(&self) -> Result<Option<String>, Failure> {
        let list = match &self.servers {
            Some(list) => Some(list.clone()),
            None => servers_variable(Env(&|name| std::env::var_os(name)))?,
        };
        let Some(list) = list else {
            return Ok(None);
        };

        // Detect addresses that are separated by spaces. The error quotes the list, so skip the
        // check if the list may contain a secret.
        let may_contain_secret = list.contains(['@', '/', '?', '=']);
        let has_whitespace = |address: &str| address.trim().contains(char::is_whitespace);
        if !may_contain_secret && list.split(',').any(has_whitespace) {
            return Err(Failure::usage(format_args!(
                "invalid server list {list:?}: separate addresses with commas, as in a:7420,b:7420"
            )));
        }
        Ok(Some(list))
    }

    /// Returns a builder with all connection options applied.
    pub(crate) fn builder(&self) -> Result<ClientBuilder, Failure> {
        let mut builder = Client::builder()
            .group(&exit::CLIENTS)
            .on_log(connection_reporter());

        if let Some(servers) = self.servers()? {
            builder = builder.servers(servers);
        }
        if let Some(namespace) = &self.namespace {
            builder = builder.namespace(namespace.as_str());
        }
        if let Some(name) = &self.name {
            builder = builder.name(name.as_str());
        }
        if let Some(path) = &self.secret_file {
            builder = builder.secret_file(path);
        }
        if let Some(path) = &self.ca_file {
            builder = builder.ca_file(path);
        }
        if let Some(path) = &self.cert_file {
            builder = builder.cert_file(path);
        }
        if let Some(path) = &self.key_file {
            builder = builder.key_file(path);
        }
        if let Some(name) = &self.server_name {
            builder = builder.server_name(name);
        }
        if self.tls {
            builder = builder.tls(true);
        }

        Ok(builder)
    }
}

/// Returns a logger for the connection problems that fail no call, and would otherwise go
/// unnoticed: an outage during which a campaign keeps waiting, and a node that rejects the client
/// while another accepts it.
fn connection_reporter() -> impl Fn(&LogRecord) {
    // Rejections are held back until the first connection succeeds, which sets this to `None`. If
    // no connection succeeds, the command's own error names them, so they are not printed twice.
    let postponed = Mutex::new(Some(Vec::new()));
    move |record| {
        let mut postponed = postponed.lock().unwrap_or_else(PoisonError::into_inner);
        match record.event {
            "outage" => report(&record.message),
            "connect_failed" if record.level == LogLevel::Warn => match &mut *postponed {
                Some(messages) => messages.push(record.message.clone()),
                None => report(&record.message),
            },
            "connected" | "reconnected" => {
                for message in postponed.take().unwrap_or_default() {
                    report(message);
                }
            }
            _ => {}
        }
    }
}

/// Returns the space-separated tokens of all enclosing `fairlock run` commands.
pub(crate) fn enclosing_tokens() -> String {
    if std::env::var_os("FAIRLOCK_KEY").is_none() {
        return String::new();
    }

    let outer = std::env::var("FAIRLOCK_OUTER_TOKENS").unwrap_or_default();
    let inner = std::env::var("FAIRLOCK_TOKENS").unwrap_or_default();
    format!("{outer} {inner}").trim().to_owned()
}

/// Returns whether enclosing `fairlock run` commands among `holders` block a request for `mode`.
fn is_self_deadlock(mut holders: Vec<HeldLock>, mode: &ModeOptions) -> bool {
    // Compare tokens, because the outer command may hold the same key on another cluster.
    let tokens = enclosing_tokens();
    holders.retain(|holder| {
        tokens
            .split(' ')
            .any(|text| values::token(text) == Ok(holder.token))
    });

    // The enclosing commands keep their grants until this command ends. For a semaphore, the
    // request is stuck if their permits and the requested ones together exceed the limit.
    let weights = holders.iter().map(|holder| holder.mode.weight());
    let needed: u64 = weights
        .chain([mode.weight.unwrap_or(1)])
        .map(u64::from)
        .sum();
    holders.iter().any(|holder| match holder.mode {
        Mode::Shared => !mode.shared,
        Mode::Permit(_) => mode.limit.is_some_and(|limit| needed > limit.into()),
        _ => true,
    })
}

impl LockOptions {
    /// Calls `found` if an enclosing `fairlock run` holds `key` in a way that blocks this request.
    /// The check runs in the background, so it neither delays the acquire nor counts against
    /// `--wait`.
    pub(crate) fn check_self_deadlock(
        &self,
        client: &Client,
        key: &[u8],
        mode: &ModeOptions,
        found: impl FnOnce(Failure) + Send + 'static,
    ) {
        if self.wait() == Wait::No || enclosing_tokens().is_empty() {
            return;
        }

        let query = client.holders(key, limits::ROWS_MAX);
        let key = text::key(key);
        let mode = mode.clone();
        query.submit(move |holders| {
            if holders.is_ok_and(|holders| is_self_deadlock(holders.first, &mode)) {
                found(Failure::usage(format_args!(
                    "deadlock: an enclosing `fairlock run` holds lock {key}; if it does not wait \
                     for this command, unset FAIRLOCK_KEY"
                )));
            }
        });
    }

    /// Starts acquiring `keys`. With `--no-wait`, a held lock is a timeout too.
    pub(crate) fn submit(
        &self,
        client: &Client,
        keys: &[KeyArg],
        mode: &ModeOptions,
        renewal: Renewal,
        release_after_disconnect: Option<Duration>,
        done: impl FnOnce(Result<Lock, Error>) + Send + 'static,
    ) -> CancelHandle {
        let value = mode.value.as_deref().unwrap_or_default();
        let acquire = if mode.is_campaign {
            client.election(keys[0].bytes()).campaign(value)
        } else {
            client
                .acquire_all(keys.iter().map(KeyArg::bytes))
                .value(value)
        };

        let acquire = self.configure(acquire, mode, renewal, release_after_disconnect);
        self.limit_wait(acquire).submit(done)
    }

    /// Applies `--wait` or `--no-wait`.
    pub(crate) fn limit_wait(&self, acquire: Acquire) -> Acquire {
        match self.wait() {
            // Use a deadline that has already passed. Unlike `try_acquire`, it yields an error that
            // names the holder.
            Wait::No => acquire.deadline(Instant::now()),
            Wait::For(time) => acquire.wait(time.duration()),
            Wait::Forever => acquire,
        }
    }

    /// Applies all options except the value and the wait.
    pub(crate) fn configure<T: Send + 'static>(
        &self,
        acquire: Acquire<T>,
        mode: &ModeOptions,
        renewal: Renewal,
        release_after_disconnect: Option<Duration>,
    ) -> Acquire<T> {
        let mut acquire = acquire.lease(self.lease).min_hold(self.min_hold);
        if let Some(limit) = mode.limit {
            acquire = acquire.limit(limit).weight(mode.weight.unwrap_or(1));
        } else if mode.shared {
            acquire = acquire.shared();
        }
        if let Some(delay) = release_after_disconnect {
            acquire = acquire.release_after_disconnect(delay);
        }

        match renewal {
            Renewal::Off => acquire,
            Renewal::Unlimited => acquire.keep_alive(),
            Renewal::For(max_hold) => acquire.keep_alive().max_hold(max_hold),
        }
    }

    /// Returns the delay before calling [`report_wait`], or `None` if this wait is not reported.
    pub(crate) fn wait_notice_delay(&self, mode: &ModeOptions) -> Option<Duration> {
        if io::stderr().is_terminal() {
            return Some(TERMINAL_NOTICE_DELAY);
        }
        (self.wait() == Wait::Forever && !mode.is_campaign).then_some(UNATTENDED_NOTICE_DELAY)
    }

    /// Prints why an acquire failed, unless `--timeout-code 0` makes that a success.
    pub(crate) fn report_failure(&self, failure: &Failure) {
        if failure.code != exit::NOT_ACQUIRED || self.timeout_code != exit::OK {
            report(&failure.message);
        }
    }
}

/// Formats the keys of a lock for a message about one of them.
pub(crate) fn any_of(keys: &[KeyArg]) -> String {
    let keys: Vec<_> = keys.iter().map(|key| text::key(key.bytes())).collect();
    keys.join(" or ")
}

/// Prints the awaited key and, if the user may inspect it, the position and the oldest holder.
/// Blocks neither the caller nor the client.
pub(crate) fn report_wait(client: &Client, keys: &[KeyArg]) {
    let client = client.clone();
    let keys = keys.to_vec();
    let print = move || {
        let is_only_key = keys.len() == 1;
        let described = keys
            .iter()
            .find_map(|key| describe_wait(&client, key.bytes(), is_only_key));
        let described = described.unwrap_or_else(|| any_of(&keys));
        report(format_args!("waiting for lock {described}"));
    };

    // The notice is optional.
    let _ = thread::Builder::new().spawn(print);
}

/// Describes this client's wait for `key`, or returns `None` if a query fails.
///
/// The keys of a set are acquired one at a time, so the client may not be waiting for this one.
/// Unless `is_only_key` is set, this also returns `None` if the client is not found on the first
/// page of the key's queue.
fn describe_wait(client: &Client, key: &[u8], is_only_key: bool) -> Option<String> {
    let queue = client.waiters(key, DEFAULT_ROWS).block().ok()?.first;
    let name = Some(client.name());
    let own: Vec<_> = queue.iter().filter(|waiter| waiter.name == name).collect();

    let mut text = text::key(key);
    match own[..] {
        [] if !is_only_key => return None,
        [waiter] => text += &format!(" at position {}", waiter.position),
        // The position is unknown: the client is beyond the first page of the queue, or several
        // commands have the same `--name`.
        _ => {}
    }

    let holders = client.holders(key, 1).block().ok()?;
    if let Some(holder) = holders.first.first() {
        text += &format!(", held by {}", holder.describe_holder());
    }
    Some(text)
}
