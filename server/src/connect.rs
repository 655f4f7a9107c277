//! Builds clients and acquire requests from command-line options.

use crate::arguments::{AcquireOptions, Connection};
use crate::exit::{Failure, report};
use crate::text;
use crate::values::{self, Wait};
use fairlock::__internal::Block;
use fairlock::__internal::protocol::limits;
use fairlock::{CancelHandle, Client, ClientBuilder, Error, FollowRedirects, KeyState, Lock};
use std::io::{self, IsTerminal};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

const NODE_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(5);

impl Connection {
    /// Builds a client, which connects in the background.
    pub(crate) fn client(&self) -> Result<Client, Failure> {
        let mut builder = self.builder()?;
        if let Some(servers) = &self.servers {
            builder = builder.servers(servers);
        }
        Ok(builder.build()?)
    }

    /// Builds a client that also applies `--retry-for`.
    pub(crate) fn acquire_client(&self, acquire: &AcquireOptions) -> Result<Client, Failure> {
        let mut builder = self.builder()?.retry_for(acquire.retry_for);
        if let Some(servers) = &self.servers {
            builder = builder.servers(servers);
        }
        Ok(builder.build()?)
    }

    /// Builds a client that connects only to `server` and never fails over.
    pub(crate) fn single_node_client(&self, server: &str) -> Result<Client, Failure> {
        let builder = self
            .builder()?
            .servers(server)
            .connect_timeout(NODE_CONNECT_TIMEOUT);
        Ok(builder.follow_redirects(FollowRedirects::Listed).build()?)
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        match &self.servers {
            None => vec![format!("127.0.0.1:{}", limits::DEFAULT_PORT)],
            Some(list) => list
                .split(',')
                .map(|address| address.trim().to_owned())
                .filter(|address| !address.is_empty())
                .collect(),
        }
    }

    pub(crate) fn builder(&self) -> Result<ClientBuilder, Failure> {
        let has_whitespace = |address: &str| address.trim().contains(char::is_whitespace);
        if let Some(list) = &self.servers
            && list.split(',').any(has_whitespace)
        {
            return Err(Failure::usage(format_args!(
                "invalid server list {list:?}: separate addresses with commas, as in a:7420,b:7420"
            )));
        }
        let mut builder = Client::builder();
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

impl AcquireOptions {
    /// Rejects an unlimited wait for a lock that an enclosing `fairlock run` holds.
    pub(crate) fn check_self_deadlock(&self, client: &Client, key: &[u8]) -> Result<(), Failure> {
        let is_outer_key =
            || std::env::var_os("FAIRLOCK_KEY").is_some_and(|outer| outer.as_bytes() == key);
        if self.no_wait || self.wait != Wait::Forever || !is_outer_key() {
            return Ok(());
        }
        let token = std::env::var("FAIRLOCK_TOKEN").ok();
        let token = token.and_then(|text| values::token(&text).ok());
        // Compare tokens, because the outer command may hold the same key on another cluster.
        match client.inspect(key).block() {
            Ok(KeyState::Held(lock)) if Some(lock.token) == token => {
                let key = text::key(key);
                Err(Failure::usage(format_args!(
                    "deadlock: an enclosing `fairlock run` holds lock {key}; use --wait or \
                     --no-wait, or unset FAIRLOCK_KEY if it does not wait for this command"
                )))
            }
            _ => Ok(()),
        }
    }

    /// Starts acquiring `key`. With `--no-wait`, `done` receives `None` if the lock is held.
    pub(crate) fn submit(
        &self,
        client: &Client,
        key: &[u8],
        keep_alive: bool,
        done: impl FnOnce(Result<Option<Lock>, Error>) + Send + 'static,
    ) -> CancelHandle {
        if self.no_wait {
            let mut acquire = client.try_acquire(key).lease(self.lease);
            if keep_alive {
                acquire = acquire.keep_alive();
            }
            return acquire.submit(done);
        }
        let mut acquire = client.acquire(key).lease(self.lease);
        if let Wait::For(time) = self.wait {
            acquire = acquire.wait(time);
        }
        if keep_alive {
            acquire = acquire.keep_alive();
        }
        acquire.submit(|result| done(result.map(Some)))
    }
}

/// The delay before calling [`report_wait`], or `None` if stderr is not a terminal.
pub(crate) fn wait_notice_delay() -> Option<Duration> {
    io::stderr().is_terminal().then_some(WAIT_NOTICE_DELAY)
}

/// Prints the awaited key, and its holder if the user may inspect it.
pub(crate) fn report_wait(client: &Client, key: &[u8]) {
    let quoted = text::key(key);
    client.inspect(key).submit(move |state| match state {
        Ok(KeyState::Held(lock)) => report(format_args!(
            "waiting for lock {quoted}, held by {} at {}",
            text::name(lock.name.as_deref()),
            text::escape(lock.address.as_bytes())
        )),
        _ => report(format_args!("waiting for lock {quoted}")),
    });
}
