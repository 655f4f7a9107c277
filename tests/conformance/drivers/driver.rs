//! The Rust conformance driver. See `../README.md` for the commands.
//!
//! Each call is a future polled on its own thread. Cancelling a call drops the future.

use fairlock::{
    Acquire, Client, Error, ErrorKind, FollowRedirects, Leader, Lock, LostReason, SqlDialect, Token,
};
use std::collections::HashMap;
use std::io::{BufRead, Write};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{self, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

/// The options of `open`.
const CLIENT_OPTIONS: &[&str] = &[
    "servers=",
    "url_prefix=",
    "namespace=",
    "name=",
    "secret=",
    "ca_file=",
    "connect_timeout=",
    "retry_for=",
    "follow_redirects=",
    "log=",
];

/// The options and flags of the other commands. `cancellable` has no effect in this driver, which
/// can cancel any call.
const CALL_OPTIONS: &[&str] = &[
    "lease=",
    "wait=",
    "deadline=",
    "keep_alive",
    "min_hold=",
    "max_hold=",
    "release_after_disconnect=",
    "shared",
    "limit=",
    "weight=",
    "value=",
    "cancellable",
];

/// The state of one scenario run.
#[derive(Default)]
struct Context {
    run_id: String,
    client: Option<Client>,
    /// The granted locks, by the operation that acquired them.
    locks: Arc<Mutex<HashMap<String, Arc<Lock>>>>,
    /// The started calls, by operation.
    calls: HashMap<String, Arc<Call>>,
}

/// A command line without its run ID.
struct Command<'a> {
    verb: &'a str,
    /// Identifies the operation in its results and in later commands.
    op: &'a str,
    arguments: Vec<&'a str>,
}

fn main() {
    let mut contexts: HashMap<String, Context> = HashMap::new();
    print_line("ready");

    for line in std::io::stdin().lock().lines().map_while(Result::ok) {
        let (run_id, command) = line.split_once(' ').expect("a run ID and a command");
        let run_id = run_id.to_owned();
        let command = Command::parse(command);

        if command.verb == "end" {
            let context = contexts.remove(&run_id);
            if let Some(client) = context.and_then(|context| context.client) {
                // Close the client so that it stops reconnecting.
                client.close().submit(|_| ());
            }
            continue;
        }

        let context = contexts.entry(run_id.clone()).or_insert_with(|| Context {
            run_id,
            ..Context::default()
        });
        context.execute(&command);
    }
}

impl Context {
    fn execute(&mut self, command: &Command<'_>) {
        let report = self.reporter(command.op);
        if let Some(word) = command.unknown_option() {
            report(&format!("unknown option {word}"));
            return;
        }

        match command.verb {
            // The client and its process.
            "open" => self.open(command),
            "close" => {
                let close = self.client().close();
                self.run(command.op, close, |()| "closed".to_owned());
            }
            "exit" => std::process::exit(0),
            "cancel" => {
                if let Some(call) = self.calls.get(command.op) {
                    call.cancel();
                }
            }

            // Calls that take a key.
            "acquire" | "acquire_all" | "attach" | "campaign" | "enter_scope" => {
                self.acquire(command)
            }
            "try" => self.run_acquire(self.client().try_acquire(command.key()), command),
            "locked" => {
                let call = self.client().locked(command.key());
                self.run(command.op, call, |locked| format!("locked {locked}"));
            }
            "evict" => {
                let call = self.client().evict(command.key());
                self.run(command.op, call, |held| format!("evicted {held}"));
            }
            "evict_token" => {
                let call = self.client().evict_token(command.key(), command.token());
                self.run(command.op, call, |held| format!("evicted {held}"));
            }
            "force_release" => {
                let call = self.client().force_release(command.key());
                self.run(command.op, call, |held| format!("released {held}"));
            }
            "leader" => {
                let call = self.client().election(command.key()).leader();
                self.run(command.op, call, format_leader);
            }
            "observe" => {
                let mut observer = self.client().election(command.key()).observe();
                let observe = async move {
                    loop {
                        let leader = observer.recv().await?;
                        report(&format_leader(leader));
                    }
                };
                // The loop ends only with an error, so there is no value to format.
                self.run(command.op, observe, |()| String::new());
            }

            // Calls on a granted lock.
            "release" => {
                let release = self.lock(command).release();
                self.run(command.op, release, |held| format!("released {held}"));
            }
            "renew" => {
                let lock = self.lock(command);
                let call = match command.time("lease") {
                    Some(lease) => lock.renew_for(lease),
                    None => lock.renew(),
                };
                self.run(command.op, call, |()| "renewed".to_owned());
            }
            "wait_lost" => {
                let call = self.lock(command).wait_lost();
                self.run(command.op, call, |end| format!("ended {end}"));
            }
            "detach" => {
                let token = self.lock(command).detach();
                report(&format!("token {token}"));
            }

            // The local state of a granted lock.
            "remaining" => {
                let remaining = self.lock(command).remaining();
                report(&format!("remaining {}", remaining.as_millis()));
            }
            "held" => report(&format!("held {}", self.lock(command).is_held())),
            "check" => report(&format_check(self.lock(command).check())),
            "fence" => {
                let fence = self.lock(command).fence_sql(SqlDialect::Sqlite);
                report(&format_check(fence.map(drop)));
            }
            "token" => {
                let token = self.lock(command).token_for(command.arguments[1]);
                report(&format!("token {}", token.expect("a key of the set")));
            }

            // The end of a lock's scope.
            "exit_scope" => {
                let finish = self.take(command).finish();
                self.run(command.op, finish, |()| "exited".to_owned());
            }
            "fail_scope" => {
                // A scope that returns early drops its lock.
                drop(self.take(command));
                report("error scope");
            }

            other => report(&format!("unknown verb {other}")),
        }
    }

    fn open(&mut self, command: &Command<'_>) {
        let prefix = command.option("url_prefix").unwrap_or_default();
        let servers = command.option("servers").unwrap_or_default();
        let mut builder = Client::builder()
            .servers(format!("{prefix}{servers}"))
            .namespace(command.option("namespace").unwrap_or_default());

        if let Some(name) = command.option("name") {
            builder = builder.name(decode(name));
        }
        if let Some(secret) = command.option("secret") {
            builder = builder.secret(decode(secret));
        }
        if let Some(path) = command.option("ca_file") {
            builder = builder.ca_file(path);
        }
        if let Some(time) = command.time("connect_timeout") {
            builder = builder.connect_timeout(time);
        }
        if let Some(time) = command.time("retry_for") {
            builder = builder.retry_for(time);
        }
        if command.option("follow_redirects") == Some("listed") {
            builder = builder.follow_redirects(FollowRedirects::Listed);
        }

        if let Some(key) = command.option("log").map(decode) {
            let report = self.reporter("log");
            builder = builder.on_log(move |record| {
                if record.key.as_ref() == Some(&key) {
                    report(&format!("{} {}", record.event, record.message));
                }
            });
        }

        let report = self.reporter(command.op);
        match builder.build() {
            Ok(client) => {
                self.client = Some(client);
                report("open");
            }
            Err(error) => report(&format_error(&error)),
        }
    }

    fn acquire(&mut self, command: &Command<'_>) {
        let client = self.client();
        let key = command.key();
        let mut acquire = match command.verb {
            "acquire_all" => client.acquire_all(command.arguments[0].split(',').map(decode)),
            "attach" => client.attach(key, command.token()).into_acquire(),
            "campaign" => client.election(key).campaign(decode(command.arguments[1])),
            // In Rust, a scope is the lifetime of a `Lock`, so `enter_scope` is a plain acquire.
            _ => client.acquire(key),
        };

        if let Some(wait) = command.time("wait") {
            acquire = acquire.wait(wait);
        }
        if let Some(time) = command.time("deadline") {
            acquire = acquire.deadline(std::time::Instant::now() + time);
        }
        self.run_acquire(acquire, command);
    }

    /// Applies the options that all kinds of acquire share, and runs the call.
    fn run_acquire<T: Into<Option<Lock>> + Send + 'static>(
        &mut self,
        mut acquire: Acquire<T>,
        command: &Command<'_>,
    ) {
        if let Some(lease) = command.time("lease") {
            acquire = acquire.lease(lease);
        }
        if command.has_flag("keep_alive") {
            acquire = acquire.keep_alive();
        }
        if let Some(time) = command.time("release_after_disconnect") {
            acquire = acquire.release_after_disconnect(time);
        }
        if let Some(time) = command.time("min_hold") {
            acquire = acquire.min_hold(time);
        }
        if let Some(time) = command.time("max_hold") {
            acquire = acquire.max_hold(time);
        }

        if command.has_flag("shared") {
            acquire = acquire.shared();
        }
        if let Some(limit) = command.option("limit") {
            acquire = acquire.limit(limit.parse().expect("valid limit"));
        }
        if let Some(weight) = command.option("weight") {
            acquire = acquire.weight(weight.parse().expect("valid weight"));
        }
        if let Some(value) = command.option("value") {
            acquire = acquire.value(decode(value));
        }

        let acquire = acquire.on_lost(self.loss_reporter(command.op));
        let locks = self.locks.clone();
        let op = command.op.to_owned();
        self.run(command.op, acquire, move |lock: T| {
            let lock: Option<Lock> = lock.into();
            let text = format_grant(lock.as_ref());

            // Store the lock before the result is reported, because the next command may use it.
            if let Some(lock) = lock {
                let mut locks = locks.lock().expect("mutex poisoned");
                locks.insert(op, Arc::new(lock));
            }
            text
        });
    }

    /// Awaits a call on a new thread and reports its result. `on_success` returns the text to
    /// report for a value.
    fn run<T>(
        &mut self,
        op: &str,
        call: impl IntoFuture<Output = Result<T, Error>> + Send + 'static,
        on_success: impl FnOnce(T) -> String + Send + 'static,
    ) {
        let report = self.reporter(op);
        let (sender, receiver) = std::sync::mpsc::channel();
        thread::spawn(move || {
            let handle = Arc::new(Call {
                thread: thread::current(),
                cancelled: AtomicBool::new(false),
            });
            sender.send(handle.clone()).expect("receiver is waiting");

            match handle.block_on(call.into_future()) {
                Some(Ok(value)) => report(&on_success(value)),
                Some(Err(error)) => report(&format_error(&error)),
                None => report("error cancelled"),
            }
        });

        let handle = receiver.recv().expect("thread sends its handle");
        self.calls.insert(op.to_owned(), handle);
    }

    fn client(&self) -> &Client {
        self.client.as_ref().expect("client is open")
    }

    /// Returns the lock of the operation that the first argument names.
    fn lock(&self, command: &Command<'_>) -> Arc<Lock> {
        let locks = self.locks.lock().expect("mutex poisoned");
        locks[command.arguments[0]].clone()
    }

    /// Like [`Self::lock`], but also removes the lock, so that the caller can drop it.
    fn take(&self, command: &Command<'_>) -> Arc<Lock> {
        let mut locks = self.locks.lock().expect("mutex poisoned");
        locks
            .remove(command.arguments[0])
            .expect("lock was granted")
    }

    /// Returns a function that reports a result of `op`.
    fn reporter(&self, op: &str) -> impl Fn(&str) + Send + Sync + use<> {
        let prefix = format!("{} {op}", self.run_id);
        move |text| print_line(&format!("{prefix} {text}"))
    }

    fn loss_reporter(&self, op: &str) -> impl FnOnce(LostReason) + Send + use<> {
        let report = self.reporter(op);
        move |reason| report(&format!("lost {reason}"))
    }
}

/// A handle to an in-flight call.
struct Call {
    thread: Thread,
    cancelled: AtomicBool,
}

impl Call {
    fn cancel(&self) {
        self.cancelled.store(true, Ordering::Release);
        self.thread.unpark();
    }

    /// Polls the future to completion. If the call is cancelled, drops it and returns `None`.
    fn block_on<F: Future>(self: &Arc<Self>, future: F) -> Option<F::Output> {
        let waker = Waker::from(self.clone());
        let mut context = task::Context::from_waker(&waker);
        let mut future = pin!(future);
        while !self.cancelled.load(Ordering::Acquire) {
            if let Poll::Ready(value) = future.as_mut().poll(&mut context) {
                return Some(value);
            }
            thread::park();
        }
        None
    }
}

impl Wake for Call {
    fn wake(self: Arc<Self>) {
        self.thread.unpark();
    }
}

impl<'a> Command<'a> {
    fn parse(text: &'a str) -> Self {
        let mut words = text.split(' ');
        let verb = words.next().unwrap_or_default();
        let op = words.next().unwrap_or_default();
        Command {
            verb,
            op,
            arguments: words.collect(),
        }
    }

    fn key(&self) -> Vec<u8> {
        decode(self.arguments[0])
    }

    fn token(&self) -> Token {
        let token = self.arguments[1].parse().ok().and_then(Token::new);
        token.expect("valid token")
    }

    /// Returns the first word after the verb's operands that is not an option.
    fn unknown_option(&self) -> Option<&str> {
        let (operands, known) = match self.verb {
            "open" => (0, CLIENT_OPTIONS),
            "attach" | "campaign" | "evict_token" | "token" => (2, CALL_OPTIONS),
            _ => (1, CALL_OPTIONS),
        };
        self.arguments.iter().copied().skip(operands).find(|word| {
            let name = word.split_inclusive('=').next();
            name.is_some_and(|name| !known.contains(&name))
        })
    }

    fn has_flag(&self, word: &str) -> bool {
        self.arguments.contains(&word)
    }

    fn option(&self, name: &str) -> Option<&str> {
        self.arguments
            .iter()
            .find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
    }

    /// Parses an option given in milliseconds.
    fn time(&self, name: &str) -> Option<Duration> {
        let ms = self.option(name)?.parse().expect("valid duration");
        Some(Duration::from_millis(ms))
    }
}

fn print_line(line: &str) {
    // A write fails only if the runner has exited, which also closes stdin.
    let _ = writeln!(std::io::stdout().lock(), "{line}");
}

fn format_grant(lock: Option<&Lock>) -> String {
    match lock {
        Some(lock) => format!("granted {} {}", encode(lock.key_bytes()), lock.token()),
        None => "none".to_owned(),
    }
}

fn format_check(result: Result<(), Error>) -> String {
    result.map_or_else(|error| format_error(&error), |()| "passed".to_owned())
}

fn format_leader(leader: Option<Leader>) -> String {
    match leader {
        Some(leader) => format!("leader {} {}", leader.token, encode(&leader.value_bytes)),
        None => "leader none".to_owned(),
    }
}

fn format_error(error: &Error) -> String {
    let description = match error.kind() {
        ErrorKind::WaitTimeout => format_wait_timeout(error),
        ErrorKind::Refused { .. } => format!("refused {}", error.code().unwrap_or_default()),
        ErrorKind::LockLost { reason } => format!("lock_lost {reason}"),
        ErrorKind::ConnectionFailed => "connection_failed".to_owned(),
        ErrorKind::InvalidArgument => "invalid_argument".to_owned(),
        ErrorKind::ReleaseUnconfirmed => "release_unconfirmed".to_owned(),
        ErrorKind::Closed => "closed".to_owned(),
        ErrorKind::Forked => "forked".to_owned(),
        ErrorKind::Cancelled => "cancelled".to_owned(),
        other => format!("{other:?}"),
    };
    format!("error {description}")
}

fn format_wait_timeout(error: &Error) -> String {
    let Some(holder) = error.holder() else {
        return "wait_timeout".to_owned();
    };

    let name = String::from_utf8_lossy(holder.name.as_deref().unwrap_or_default());
    let age = holder.age.as_millis();
    let position = error.position().unwrap_or(0);
    format!("wait_timeout {} {name} {age} {position}", holder.key())
}

/// Decodes percent escapes.
fn decode(text: &str) -> Vec<u8> {
    let mut out = Vec::new();
    let mut rest = text;
    while let Some((plain, escape)) = rest.split_once('%') {
        let (digits, after) = escape.split_at(2);
        out.extend_from_slice(plain.as_bytes());
        out.push(u8::from_str_radix(digits, 16).expect("valid escape"));
        rest = after;
    }

    out.extend_from_slice(rest.as_bytes());
    out
}

/// Percent-encodes spaces, control characters and the percent sign.
fn encode(key: &[u8]) -> String {
    let mut out = Vec::new();
    for byte in key {
        match byte {
            0..=0x20 | 0x7F | b'%' => out.extend_from_slice(format!("%{byte:02X}").as_bytes()),
            byte => out.push(*byte),
        }
    }
    String::from_utf8_lossy(&out).into_owned()
}
