//! The session's configuration, its connections, its clock and its events.

use crate::memory::{Input, lend, lend_optional};
use crate::options::{duration, go_name};
use crate::{host, report};
use fairlock_protocol::ClientId;
use fairlock_session::config::{
    ClientConfig, ClientOptions, Env, SecretSource, TlsOptions, default_name, parse_secrets,
};
use fairlock_session::option_name::spell_options_with;
use fairlock_session::{
    ClientEvent, ConnectionError, Error, ErrorExt, FollowRedirects, Namespace, PoolConnectionId,
    Session, Timestamp,
};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The state of this WebAssembly instance.
pub(crate) struct Driver {
    pub(crate) session: Session,
    pub(crate) namespace: Namespace,
    /// The open connections, by the numbers that Go knows them by.
    connections: BTreeMap<u32, PoolConnectionId>,
    /// The number of the newest connection.
    last_number: u32,
}

thread_local! {
    static DRIVER: RefCell<Option<Driver>> = const { RefCell::new(None) };
    static NOW: Cell<Timestamp> = const { Cell::new(Timestamp::ZERO) };
}

/// Calls `f` with the driver and the time from [`set_time`]. Panics unless [`open_session`] has
/// succeeded.
pub(crate) fn with<T>(f: impl FnOnce(&mut Driver, Timestamp) -> T) -> T {
    DRIVER.with_borrow_mut(|driver| f(driver.as_mut().expect("the session is open"), NOW.get()))
}

/// Sets the time, in microseconds, for the exports that Go calls next.
#[unsafe(no_mangle)]
extern "C" fn set_time(now: u64) {
    NOW.set(Timestamp(now));
}

/// Creates the session, and reports its `settings` or an error. Empty and zero arguments are unset,
/// so a negative `retry_for` stands for a duration of zero.
///
/// `environment` has `NAME=value` entries that are separated by NUL. `id` has 16 bytes.
#[unsafe(no_mangle)]
extern "C" fn open_session(
    servers: Input,
    name: Input,
    namespace: Input,
    secret: Input,
    secret_file: Input,
    connect_timeout: i64,
    retry_for: i64,
    listed_only: bool,
    tls: bool,
    ca_file: Input,
    cert_file: Input,
    key_file: Input,
    environment: Input,
    hostname: Input,
    pid: u32,
    id: Input,
    seed: u64,
) {
    std::panic::set_hook(Box::new(|panic| host::panicked(lend(&panic.to_string()))));
    spell_options_with(go_name);

    let connect_timeout = match duration("ConnectTimeout", connect_timeout) {
        Ok(Duration::ZERO) => None,
        Ok(timeout) => Some(timeout),
        Err(error) => {
            report::error(&error);
            return;
        }
    };
    let retry_for = match retry_for {
        0 => None,
        ..0 => Some(Duration::ZERO),
        nanos => Some(Duration::from_nanos(nanos.unsigned_abs())),
    };
    let follow_redirects = if listed_only {
        FollowRedirects::Listed
    } else {
        FollowRedirects::Any
    };

    let options = ClientOptions {
        servers: servers.text().map(|servers| vec![servers]),
        name: name.non_empty(),
        namespace: namespace.non_empty(),
        secret: secret.non_empty(),
        secret_file: secret_file.text().map(PathBuf::from),
        connect_timeout,
        retry_for,
        follow_redirects,
        tls: TlsOptions {
            enabled: tls.then_some(true),
            ca_file: ca_file.text().map(PathBuf::from),
            cert_file: cert_file.text().map(PathBuf::from),
            key_file: key_file.text().map(PathBuf::from),
            server_name: None,
        },
    };

    match resolve(options, environment) {
        Ok(config) => {
            report_settings(&config);
            start_session(config, hostname, pid, id, seed);
        }
        Err(error) => report::error(&error),
    }
}

/// Applies the variables in `environment` and the defaults to `options`.
fn resolve(options: ClientOptions, environment: Input) -> Result<ClientConfig, Error> {
    let environment = environment.text().unwrap_or_default();
    let variable = |name: &str| {
        environment.split('\0').find_map(|entry| {
            let value = entry.strip_prefix(name)?.strip_prefix('=')?;
            Some(value.into())
        })
    };

    let supports_tls = true;
    options.resolve(Env(&variable), supports_tls)
}

fn start_session(config: ClientConfig, hostname: Input, pid: u32, id: Input, seed: u64) {
    let id = ClientId(id.into_bytes().try_into().expect("an ID has 16 bytes"));
    let name = config
        .name
        .clone()
        .unwrap_or_else(|| default_name(hostname.into_bytes(), pid));
    // Go reads a secret file, and passes its contents to `set_secret_file`.
    let secret = match &config.secret {
        Some(SecretSource::Fixed(secret)) => Some(secret.clone()),
        _ => None,
    };

    DRIVER.set(Some(Driver {
        session: Session::new(config.session(id, seed, name, secret), NOW.get()),
        namespace: config.namespace,
        connections: BTreeMap::new(),
        last_number: 0,
    }));
}

/// Passes the settings that Go's dialer needs.
fn report_settings(config: &ClientConfig) {
    let secret_file = match &config.secret {
        Some(SecretSource::File(path)) => path.to_str(),
        _ => None,
    };
    let tls = config.tls.clone().unwrap_or_default();
    let ca_file = tls.ca_file.as_deref().and_then(Path::to_str);
    let cert_file = tls.cert_file.as_deref().and_then(Path::to_str);
    let key_file = tls.key_file.as_deref().and_then(Path::to_str);

    host::settings(
        report::nanos(config.connect_timeout),
        lend_optional(secret_file),
        config.tls.is_some(),
        lend_optional(ca_file),
        lend_optional(cert_file),
        lend_optional(key_file),
        lend_optional(tls.server_name.as_ref()),
    );
}

/// Uses the first secret of a file for later connections, or reports why the file is invalid.
#[unsafe(no_mangle)]
extern "C" fn set_secret_file(contents: Input) {
    let secrets = String::from_utf8(contents.into_bytes())
        .map_err(|_| "file is not valid UTF-8 text".to_owned())
        .and_then(|text| parse_secrets(&text));

    match secrets {
        Ok(secrets) => with(|driver, _| driver.session.set_secret(secrets[0].as_bytes())),
        Err(problem) => report::error(&Error::invalid_argument(problem)),
    }
}

#[unsafe(no_mangle)]
extern "C" fn reseed_tags(entropy: u64) {
    with(|driver, _| driver.session.reseed_tags(entropy));
}

/// Calls `f` with the connection that Go knows by `number`, unless the session has closed it.
fn with_connection(number: u32, f: impl FnOnce(&mut Session, PoolConnectionId, Timestamp)) {
    with(|driver, now| {
        if let Some(&connection) = driver.connections.get(&number) {
            f(&mut driver.session, connection, now);
        }
    });
}

#[unsafe(no_mangle)]
extern "C" fn handle_connected(number: u32) {
    with_connection(number, Session::handle_connected);
}

#[unsafe(no_mangle)]
extern "C" fn handle_bytes(number: u32, bytes: Input) {
    let bytes = bytes.into_bytes();
    with_connection(number, |session, connection, now| {
        session.handle_bytes(connection, &bytes, now);
    });
}

/// Tells the session that a connection or an attempt to connect has failed.
///
/// `layer` is `dns`, `tcp`, `tls` if either side rejected the other's certificate or TLS settings,
/// `handshake` for any other failure of the TLS handshake, or `eof` if the server has closed the
/// connection.
#[unsafe(no_mangle)]
extern "C" fn handle_disconnected(number: u32, layer: Input, message: Input) {
    let message = message.text().unwrap_or_default();
    let source = io::Error::other(message.clone());
    let error = match &layer.into_bytes()[..] {
        b"dns" => ConnectionError::unresolved(source),
        b"tls" => ConnectionError::tls(message, io::ErrorKind::InvalidData.into()),
        b"handshake" => ConnectionError::tls(message, source),
        b"eof" => ConnectionError::closed(),
        _ => ConnectionError::io(source),
    };

    with_connection(number, |session, connection, now| {
        session.handle_disconnected(connection, error, now);
    });
}

#[unsafe(no_mangle)]
extern "C" fn handle_timeout() {
    with(|driver, now| driver.session.handle_timeout(now));
}

/// Passes the session's events and requests to Go. Returns when to call `handle_timeout`, on the
/// clock of [`set_time`], or `i64::MAX` if there is no timeout.
#[unsafe(no_mangle)]
extern "C" fn poll() -> i64 {
    with(|driver, _| {
        while let Some(event) = driver.session.poll_event() {
            driver.forward(event);
        }

        for (&number, &connection) in &driver.connections {
            if let Some(buffer) = driver.session.send_buffer(connection)
                && !buffer.is_empty()
            {
                host::send(number, lend(buffer));
                buffer.clear();
            }
        }

        let deadline = driver.session.poll_timeout().unwrap_or(Timestamp::NEVER);
        deadline.0.try_into().unwrap_or(i64::MAX)
    })
}

impl Driver {
    /// Passes one event of the session to Go.
    fn forward(&mut self, event: ClientEvent) {
        match event {
            ClientEvent::Connect {
                connection,
                address,
                rotation,
            } => {
                self.last_number = self.last_number.wrapping_add(1);
                self.connections.insert(self.last_number, connection);
                host::connect(self.last_number, lend(address.as_str()), rotation as u32);
            }
            ClientEvent::Close { connection, reset } => {
                self.connections.retain(|&number, open| {
                    let is_closed = *open == connection;
                    if is_closed {
                        host::disconnect(number, reset);
                    }
                    !is_closed
                });
            }
            ClientEvent::Completed { call, result } => {
                match result {
                    Ok(outcome) => report::outcome(&outcome),
                    Err(error) => report::error(&error),
                }
                host::complete(call.into());
            }
            ClientEvent::Lost { lock, reason } => {
                if let Some(loss) = self.session.loss(lock) {
                    report::error(&loss);
                }
                host::lose(lock.into(), lend(reason.as_str()));
            }
            ClientEvent::Log(record) => report::log(&record),
            ClientEvent::Finished => host::finish(),
        }
    }
}
