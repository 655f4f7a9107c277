//! The Rust conformance driver. See `../README.md` for the commands.
//!
//! Each call is a future polled on its own thread. Cancelling a call drops the future.

use fairlock::{
    Acquire, Client, Error, ErrorKind, FollowRedirects, Leader, Lock, LostReason, Token,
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
    report("ready");

    for line in std::io::stdin().lock().lines().map_while(Result::ok) {
        let mut words = line.split(' ');
        let run_id = words.next().unwrap_or_default().to_owned();
        let command = Command {
            verb: words.next().unwrap_or_default(),
            op: words.next().unwrap_or_default(),
            arguments: words.collect(),
        };

        if command.verb == "end" {
            // Close the client so that it stops reconnecting.
            if let Some(client) = contexts.remove(&run_id).and_then(|context| context.client) {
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
            return report(&format!("unknown option {word}"));
        }

        match command.verb {
            "open" => self.open(command),
            "acquire" | "acquire_all" | "attach" | "campaign" | "enter_scope" => {
                self.acquire(command)
            }
            "try" => self.run_acquire(self.client().try_acquire(command.key()), command),
            "cancel" => {
                if let Some(call) = self.calls.get(command.op) {
                    call.cancel();
                }
            }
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
            "remaining" => {
                let remaining = self.lock(command).remaining();
                report(&format!("remaining {}", remaining.as_millis()));
            }
            "held" => report(&format!("held {}", self.lock(command).is_held())),
            "exit_scope" => {
                let finish = self.take(command).finish();
                self.run(command.op, finish, |()| "exited".to_owned());
            }
            "check" => report(&format_check(self.lock(command).check())),
            "detach" => {
                let token = self.lock(command).detach();
                report(&format!("token {token}"));
            }
            "token" => {
                let token = self.lock(command).token_for(command.arguments[1]);
                report(&format!("token {}", token.expect("a key of the set")));
            }
            "locked" => {
                let call = self.client().locked(command.key());
                self.run(command.op, call, |locked| format!("locked {locked}"));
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
                        report(&format_leader(observer.recv().await?));
                    }
                };
                self.run(command.op, observe, |()| String::new());
            }
            "fail_scope" => {
                // A scope that returns early drops its lock.
                let scope = |_lock: Arc<Lock>| -> Result<(), &'static str> { Err("scope") };
                if let Err(error) = scope(self.take(command)) {
                    report(&format!("error {error}"));
                }
            }
            "close" => {
                let close = self.client().close();
                self.run(command.op, close, |()| "closed".to_owned());
            }
            "exit" => std::process::exit(0),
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
        let granted = self.granted(command.op);
        self.run(command.op, acquire, move |lock| granted(lock.into()));
    }

    /// Awaits a call on a new thread and reports its result.
    fn run<T>(
        &mut self,
        op: &str,
        call: impl IntoFuture<Output = Result<T, Error>> + Send + 'static,
        format_value: impl FnOnce(T) -> String + Send + 'static,
    ) {
        let report = self.reporter(op);
        let (sender, receiver) = std::sync::mpsc::channel();
        thread::spawn(move || {
            let handle = Arc::new(Call {
                thread: thread::current(),
                cancelled: AtomicBool::new(false),
            });
            let _ = sender.send(handle.clone());
            match handle.block_on(call.into_future()) {
                Some(Ok(value)) => report(&format_value(value)),
                Some(Err(error)) => report(&format_error(&error)),
                None => report("error cancelled"),
            }
        });

        if let Ok(call) = receiver.recv() {
            self.calls.insert(op.to_owned(), call);
        }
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
        move |text| report(&format!("{prefix} {text}"))
    }

    fn loss_reporter(&self, op: &str) -> impl FnOnce(LostReason) + Send + use<> {
        let report = self.reporter(op);
        move |reason| report(&format!("lost {reason}"))
    }

    /// Returns a function that stores the lock of `op`, and formats the result.
    fn granted(&self, op: &str) -> impl FnOnce(Option<Lock>) -> String + Send + use<> {
        let locks = self.locks.clone();
        let op = op.to_owned();
        move |lock| match lock {
            Some(lock) => {
                let text = format!("granted {} {}", encode(lock.key_bytes()), lock.token());
                let mut locks = locks.lock().expect("mutex poisoned");
                locks.insert(op, Arc::new(lock));
                text
            }
            None => "none".to_owned(),
        }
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

impl Command<'_> {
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
            "attach" | "campaign" | "token" => (2, CALL_OPTIONS),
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
        let mut all = std::iter::once(self.op).chain(self.arguments.iter().copied());
        all.find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
    }

    /// Parses an option given in milliseconds.
    fn time(&self, name: &str) -> Option<Duration> {
        let ms = self.option(name)?.parse().expect("valid duration");
        Some(Duration::from_millis(ms))
    }
}

fn report(line: &str) {
    // A write fails only if the runner has exited, which also closes stdin.
    let _ = writeln!(std::io::stdout().lock(), "{line}");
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
    let kind = match error.kind() {
        ErrorKind::WaitTimeout => match error.holder() {
            None => "wait_timeout",
            Some(holder) => {
                let name = String::from_utf8_lossy(holder.name.as_deref().unwrap_or_default());
                let age = holder.age.as_millis();
                let position = error.position().unwrap_or(0);
                return format!(
                    "error wait_timeout {} {name} {age} {position}",
                    holder.key()
                );
            }
        },
        ErrorKind::ConnectionFailed => "connection_failed",
        ErrorKind::InvalidArgument => "invalid_argument",
        ErrorKind::Refused { .. } => {
            return format!("error refused {}", error.code().unwrap_or_default());
        }
        ErrorKind::LockLost { reason } => return format!("error lock_lost {reason}"),
        ErrorKind::ReleaseUnconfirmed => "release_unconfirmed",
        ErrorKind::Closed => "closed",
        ErrorKind::Forked => "forked",
        ErrorKind::Cancelled => "cancelled",
        other => return format!("error {other:?}"),
    };

    format!("error {kind}")
}

/// Decodes percent escapes.
fn decode(text: &str) -> Vec<u8> {
    let mut out = Vec::new();
    let mut bytes = text.bytes();
    while let Some(byte) = bytes.next() {
        let mut digit = || {
            let digit = bytes
                .next()
                .map(char::from)
                .and_then(|digit| digit.to_digit(16));
            digit.expect("valid escape")
        };
        out.push(match byte {
            b'%' => (digit() << 4 | digit()) as u8,
            byte => byte,
        });
    }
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
