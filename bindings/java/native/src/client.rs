//! The native half of `Calls.java`.

use crate::error::{Result, option_name};
use crate::log::{self, LogWriter};
use crate::queue::{self, Outcome, QUEUE};
use crate::table::Table;
use crate::wire::{Encode, Encoder, Reply, Value};
use fairlock::__internal::queue::CompletionId;
use fairlock::__internal::{AcquireOptions, ClientOptions, ErrorExt, spell_options_with};
use fairlock::{Acquire, Client, Error, ErrorKind, FollowRedirects, Lock};

static CLIENTS: Table<Client> = Table::new();

/// The result of `client.new`.
struct NewClient {
    number: u64,
    log_number: u64,
    servers: Vec<String>,
}

impl Encode for NewClient {
    fn encode(&self, out: &mut Encoder) {
        out.field("client", self.number);
        out.field("log", self.log_number);
        out.field("servers", &self.servers);
    }
}

pub(crate) fn call(method: &str, request: Value<'_>) -> Result<Reply> {
    match method {
        "new" => Ok(Reply::of(new(request.field("options"))?)),
        "free" => {
            CLIENTS.remove(request.field("client").number());
            Ok(Reply::of(()))
        }
        _ => unreachable!("unknown method {method}"),
    }
}

/// Creates a client and its log, and returns the numbers by which Java refers to them.
fn new(options: Value<'_>) -> Result<NewClient> {
    spell_options_with(option_name);

    let writer = LogWriter::new();
    let log_number = writer.number();
    let builder = Client::builder()
        .options(client_options(options))
        .group(QUEUE.clients())
        .on_log_inline(move |record| writer.write(record));
    let client = builder.build().inspect_err(|_| log::free(log_number))?;

    let servers = client.servers();
    Ok(NewClient {
        number: CLIENTS.insert(client),
        log_number,
        servers,
    })
}

/// Reads the options of `FairlockClient.Builder`.
fn client_options(record: Value<'_>) -> ClientOptions {
    let mut options = ClientOptions::default();
    for (name, value) in record.fields() {
        match name.text() {
            "servers" => options.servers = Some(vec![value.text().into()]),
            "name" => options.name = Some(value.bytes().into()),
            "namespace" => options.namespace = Some(value.bytes().into()),
            "secret" => options.secret = Some(value.bytes().into()),
            "secretFile" => options.secret_file = Some(value.text().into()),
            "connectTimeout" => options.connect_timeout = Some(value.duration()),
            "retryFor" => options.retry_for = Some(value.duration()),
            "followRedirects" => {
                options.follow_redirects = match value.text() {
                    "ANY" => FollowRedirects::Any,
                    _ => FollowRedirects::Listed,
                }
            }
            "tls" => options.tls.enabled = Some(value.flag()),
            "caFile" => options.tls.ca_file = Some(value.text().into()),
            "certFile" => options.tls.cert_file = Some(value.text().into()),
            "keyFile" => options.tls.key_file = Some(value.text().into()),
            "serverName" => options.tls.server_name = Some(value.text().into()),
            unknown => unreachable!("unknown option {unknown}"),
        }
    }
    options
}

pub(crate) fn submit(id: CompletionId, method: &str, request: Value<'_>) -> Result<()> {
    // Java frees a client's number once the client is closed and has no locks. A request with an
    // unknown number is therefore for a closed client: `close` succeeds again, and the rest fail.
    let Some(client) = CLIENTS.get(request.field("client").number()) else {
        if method != "close" {
            return Err(Error::new(ErrorKind::Closed, "client is closed").into());
        }
        queue::complete(id, Outcome::of(()));
        return Ok(());
    };

    // Each method has only some of these arguments, so they are read on demand.
    let key = || request.field("key").bytes();
    let keys = || Vec::from_iter(request.field("keys").items().map(Value::bytes));
    let token = || request.field("token").token();
    let limit = || request.field("limit").count("limit");

    match method {
        "acquire" => acquire(id, client.acquire(key()), request)?,
        "try_acquire" => acquire(id, client.try_acquire(key()), request)?,
        "acquire_all" => acquire(id, client.acquire_all(keys()), request)?,
        "try_acquire_all" => acquire(id, client.try_acquire_all(keys()), request)?,
        "attach" => acquire(id, client.attach(key(), token()?).into_acquire(), request)?,
        "campaign" => {
            let value = request.field("value").bytes();
            let options = AcquireOptions {
                value: value.into(),
                ..acquire_options(request)?
            };
            let campaign = client.election(key()).campaign(value).options(options);
            queue::submit_with(id, campaign, Outcome::grant);
        }
        "leader" => queue::submit(id, client.election(key()).leader()),
        "leader_changed" => {
            let election = client.election(key());
            let known = request.optional_field("known").map(Value::token);
            queue::submit(id, election.changed(known.transpose()?));
        }
        "locked" => queue::submit(id, client.locked(key())),
        "evict" => queue::submit(id, client.evict(key())),
        "evict_token" => queue::submit(id, client.evict_token(key(), token()?)),
        "force_release" => queue::submit(id, client.force_release(key())),
        "release" => queue::submit(id, client.release(key(), token()?)),
        "renew" => {
            let lease = request.field("lease").duration();
            queue::submit(id, client.renew(key(), token()?, lease));
        }
        "inspect" => queue::submit(id, client.inspect(key())),
        "holders" => queue::submit(id, client.holders(key(), limit()?)),
        "waiters" => queue::submit(id, client.waiters(key(), limit()?)),
        "locks" => {
            let prefix = request.field("prefix").bytes();
            let after = request.optional_field("after").map(Value::bytes);
            queue::submit(id, client.locks(prefix, after, limit()?));
        }
        "status" => queue::submit(id, client.status()),
        "connected" => queue::submit(id, client.connected()),
        "close" => queue::submit(id, client.close()),
        _ => unreachable!("unknown method {method}"),
    }
    Ok(())
}

/// Starts an acquire or an attach with the options of the request.
fn acquire<T: Into<Option<Lock>> + Send + 'static>(
    id: CompletionId,
    acquire: Acquire<T>,
    request: Value<'_>,
) -> Result<()> {
    let acquire = acquire.options(acquire_options(request)?);
    queue::submit_with(id, acquire, Outcome::grant);
    Ok(())
}

/// Reads whether to log the lock, and the options of `LockOptions.java`.
fn acquire_options(request: Value<'_>) -> Result<AcquireOptions> {
    let mut options = AcquireOptions {
        log: request.field("log").flag(),
        ..AcquireOptions::default()
    };

    for (name, value) in request.field("options").fields() {
        match name.text() {
            "maxWait" => options.wait = Some(value.duration()),
            "deadline" => options.deadline = Some(value.duration()),
            "lease" => options.lease = Some(value.duration()),
            "keepAlive" => options.keep_alive = Some(value.flag()),
            "minHold" => options.min_hold = value.duration(),
            "maxHold" => options.max_hold = Some(value.duration()),
            "releaseAfterDisconnect" => options.release_after_disconnect = Some(value.duration()),
            "value" => options.value = value.bytes().into(),
            "shared" => options.shared = value.flag(),
            "limit" => options.limit = Some(value.count("limit")?),
            "weight" => options.weight = Some(value.count("weight")?),
            unknown => unreachable!("unknown option {unknown}"),
        }
    }
    Ok(options)
}
