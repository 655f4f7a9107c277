//! The native half of `Calls.java`.

use crate::error::{Result, option_name};
use crate::log::{self, LogWriter};
use crate::queue::{self, Outcome, QUEUE};
use crate::table::Table;
use crate::wire::{Decoder, Reply};
use fairlock::__internal::queue::CompletionId;
use fairlock::__internal::{AcquireOptions, ClientOptions, ErrorExt, spell_options_with};
use fairlock::{Acquire, Client, Error, ErrorKind, FollowRedirects, Lock};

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
fn new(request: Decoder<'_>) -> Result<Reply> {
    spell_options_with(option_name);
    let writer = LogWriter::new();
    let log = writer.number();
    let builder = Client::builder()
        .options(client_options(request))
        .group(QUEUE.clients())
        .on_log_inline(move |record| writer.write(record));
    let client = builder.build().inspect_err(|_| log::free(log))?;
    let servers = client.servers();
    Ok(Reply::of(((CLIENTS.insert(client), log), servers)))
}

/// Reads the fields of `FairlockClient.Builder`.
fn client_options(mut request: Decoder<'_>) -> ClientOptions {
    let mut options = ClientOptions::default();
    while let Some(name) = request.option() {
        match name {
            "servers" => options.servers = Some(vec![request.text().into()]),
            "name" => options.name = Some(request.bytes().into()),
            "namespace" => options.namespace = Some(request.bytes().into()),
            "secret" => options.secret = Some(request.bytes().into()),
            "secretFile" => options.secret_file = Some(request.text().into()),
            "connectTimeout" => options.connect_timeout = Some(request.duration()),
            "retryFor" => options.retry_for = Some(request.duration()),
            "followRedirects" => {
                options.follow_redirects = match request.text() {
                    "ANY" => FollowRedirects::Any,
                    _ => FollowRedirects::Listed,
                }
            }
            "tls" => options.tls.enabled = Some(request.flag()),
            "caFile" => options.tls.ca_file = Some(request.text().into()),
            "certFile" => options.tls.cert_file = Some(request.text().into()),
            "keyFile" => options.tls.key_file = Some(request.text().into()),
            "serverName" => options.tls.server_name = Some(request.text().into()),
            _ => unreachable!("unknown option {name}"),
        }
    }
    options
}

pub(crate) fn submit(id: CompletionId, method: &str, mut request: Decoder<'_>) -> Result<()> {
    let request = &mut request;
    // A number is freed once its client is closed and has no locks, which ends the session.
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
            let (key, value) = (request.bytes(), request.bytes());
            let options = AcquireOptions {
                value: value.into(),
                ..acquire_options(request)?
            };
            let campaign = client.election(key).campaign(value).options(options);
            queue::submit_with(id, campaign, Outcome::grant);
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

fn acquire<T: Into<Option<Lock>> + Send + 'static>(
    id: CompletionId,
    acquire: Acquire<T>,
    request: &mut Decoder<'_>,
) -> Result<()> {
    let acquire = acquire.options(acquire_options(request)?);
    queue::submit_with(id, acquire, Outcome::grant);
    Ok(())
}

/// Reads whether to log the lock, and the fields of `LockOptions.java`.
fn acquire_options(request: &mut Decoder<'_>) -> Result<AcquireOptions> {
    let mut options = AcquireOptions {
        log: request.flag(),
        ..AcquireOptions::default()
    };
    while let Some(name) = request.option() {
        match name {
            "maxWait" => options.wait = Some(request.duration()),
            "deadline" => options.deadline = Some(request.duration()),
            "lease" => options.lease = Some(request.duration()),
            "keepAlive" => options.keep_alive = Some(request.flag()),
            "minHold" => options.min_hold = request.duration(),
            "maxHold" => options.max_hold = Some(request.duration()),
            "releaseAfterDisconnect" => options.release_after_disconnect = Some(request.duration()),
            "value" => options.value = request.bytes().into(),
            "shared" => options.shared = request.flag(),
            "limit" => options.limit = Some(request.count(name)?),
            "weight" => options.weight = Some(request.count(name)?),
            _ => unreachable!("unknown option {name}"),
        }
    }
    Ok(options)
}
