//! The native half of `Calls.java`.

use crate::error::{Result, option_name};
use crate::log::{self, LogWriter};
use crate::queue::{self, Outcome};
use crate::table::Table;
use crate::wire::{Decoder, Reply};
use fairlock::__internal::queue::CompletionId;
use fairlock::__internal::spell_options_with;
use fairlock::{Acquire, Client, Error, ErrorKind, FollowRedirects, Lock};
use std::time::{Duration, Instant};

/// Keeps a deadline from overflowing. The core rejects one that is this far away.
const MAX_TIME_LEFT: Duration = Duration::from_secs(u32::MAX as u64);

static CLIENTS: Table<Client> = Table::new();

pub(crate) fn call(method: &str, mut request: Decoder<'_>) -> Result<Reply> {
    match method {
        "new" => new(request),
        "free" => {
            CLIENTS.remove(request.number());
            Ok(Reply::of(()))
        }
        _ => unreachable!("unknown method {method}"),
    }
}

/// Returns the numbers of the client and of its log, and the addresses of the servers.
fn new(mut options: Decoder<'_>) -> Result<Reply> {
    spell_options_with(option_name);
    let writer = LogWriter::new();
    let log = writer.number();
    let mut builder = Client::builder().on_log_inline(move |record| writer.write(record));
    while let Some(name) = options.option() {
        builder = match name {
            "servers" => builder.servers(options.text()),
            "name" => builder.name(options.bytes()),
            "namespace" => builder.namespace(options.bytes()),
            "secret" => builder.secret(options.bytes()),
            "secretFile" => builder.secret_file(options.text()),
            "connectTimeout" => builder.connect_timeout(options.duration()),
            "retryFor" => builder.retry_for(options.duration()),
            "followRedirects" => builder.follow_redirects(match options.text() {
                "ANY" => FollowRedirects::Any,
                _ => FollowRedirects::Listed,
            }),
            "tls" => builder.tls(options.flag()),
            "caFile" => builder.ca_file(options.text()),
            "certFile" => builder.cert_file(options.text()),
            "keyFile" => builder.key_file(options.text()),
            "serverName" => builder.server_name(options.text()),
            _ => unreachable!("unknown option {name}"),
        };
    }
    let client = builder.build().inspect_err(|_| log::free(log))?;
    let servers = client.servers();
    Ok(Reply::of(((CLIENTS.insert(client), log), servers)))
}

pub(crate) fn submit(id: CompletionId, method: &str, mut request: Decoder<'_>) -> Result<()> {
    let request = &mut request;
    let Some(client) = CLIENTS.get(request.number()) else {
        if method != "close" {
            return Err(Error::new(ErrorKind::Closed, "client is closed").into());
        }
        queue::complete(id, Outcome::of(()));
        return Ok(());
    };
    match method {
        "acquire" => acquire(id, client.acquire(request.bytes()), request)?,
        "try_acquire" => acquire(id, client.try_acquire(request.bytes()), request)?,
        "acquire_all" => acquire(id, client.acquire_all(request.keys()), request)?,
        "try_acquire_all" => acquire(id, client.try_acquire_all(request.keys()), request)?,
        "attach" => {
            let attach = client.attach(request.bytes(), request.token()?);
            acquire(id, attach.into_acquire(), request)?;
        }
        "campaign" => {
            let campaign = client.election(request.bytes()).campaign(request.bytes());
            acquire(id, campaign, request)?;
        }
        "leader" => queue::submit(id, client.election(request.bytes()).leader()),
        "leader_changed" => {
            let election = client.election(request.bytes());
            let known = request.flag().then(|| request.token()).transpose()?;
            queue::submit(id, election.changed(known));
        }
        "locked" => queue::submit(id, client.locked(request.bytes())),
        "force_release" => queue::submit(id, client.force_release(request.bytes())),
        "release" => queue::submit(id, client.release(request.bytes(), request.token()?)),
        "renew" => {
            let renew = client.renew(request.bytes(), request.token()?, request.duration());
            queue::submit(id, renew);
        }
        "inspect" => queue::submit(id, client.inspect(request.bytes())),
        "holders" => queue::submit(id, client.holders(request.bytes(), request.count("limit")?)),
        "waiters" => queue::submit(id, client.waiters(request.bytes(), request.count("limit")?)),
        "locks" => {
            let prefix = request.bytes();
            let after = request.flag().then(|| request.bytes());
            queue::submit(id, client.locks(prefix, after, request.count("limit")?));
        }
        "status" => queue::submit(id, client.status()),
        "connected" => queue::submit(id, client.connected()),
        "close" => queue::submit(id, client.close()),
        _ => unreachable!("unknown method {method}"),
    }
    Ok(())
}

/// The result of an acquire.
trait Grant: Into<Option<Lock>> + Send + 'static {
    fn limit_wait(acquire: Acquire<Self>, name: &str, time: Duration) -> Result<Acquire<Self>>;
}

impl Grant for Lock {
    fn limit_wait(acquire: Acquire, name: &str, time: Duration) -> Result<Acquire> {
        Ok(match name {
            "deadline" => acquire.deadline(Instant::now() + time.min(MAX_TIME_LEFT)),
            _ => acquire.wait(time),
        })
    }
}

impl Grant for Option<Lock> {
    fn limit_wait(_: Acquire<Self>, name: &str, _: Duration) -> Result<Acquire<Self>> {
        let message = format!("{name} does not apply to a call that never waits");
        Err(Error::invalid_argument(message).into())
    }
}

/// Applies the fields of `LockOptions.java`, and starts the call.
fn acquire<T: Grant>(
    id: CompletionId,
    acquire: Acquire<T>,
    options: &mut Decoder<'_>,
) -> Result<()> {
    let mut acquire = acquire.log_locks(options.flag());
    while let Some(name) = options.option() {
        acquire = match name {
            "maxWait" | "deadline" => T::limit_wait(acquire, name, options.duration())?,
            "lease" => acquire.lease(options.duration()),
            "keepAlive" => acquire.set_keep_alive(Some(options.flag())),
            "minHold" => acquire.min_hold(options.duration()),
            "maxHold" => acquire.max_hold(options.duration()),
            "releaseAfterDisconnect" => acquire.release_after_disconnect(options.duration()),
            "shared" => match options.flag() {
                true => acquire.shared(),
                false => acquire,
            },
            "limit" => acquire.limit(options.count(name)?),
            "weight" => acquire.weight(options.count(name)?),
            _ => unreachable!("unknown option {name}"),
        };
    }
    queue::submit_with(id, acquire, Outcome::grant);
    Ok(())
}
