//! A workload that records single calls on a few mutexes, for `tests/linearizability`.

use fairlock::__internal::Block;
use fairlock::{Client, Error, ErrorKind, KeyState, Lock, Token};
use fairlock_processes::history::{SECOND, Timestamp, now};
use fastrand::Rng;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// The number of workers in each client process.
pub(crate) const WORKERS: u64 = 2;

/// The number of keys that are in use at any time.
const KEYS: u64 = 3;
/// How often the oldest key is replaced, which keeps each key's history short enough to search.
const KEY_INTERVAL: Timestamp = 15 * SECOND;
/// Outlasts the use of a key, because Porcupine's model does not let leases expire.
const LEASE: Duration = Duration::from_secs(3600);
/// The bound on the pause before a call, which limits the length of the history.
const MAX_PAUSE_MS: u64 = 60;
/// The bound on an acquire's wait. It spans several pauses, so other workers can release the key.
const MAX_WAIT_MS: u64 = 300;

/// A completed call, as `tests/linearizability/main.go` reads it.
#[derive(Serialize, Deserialize)]
pub(crate) struct Call {
    worker: u64,
    key: String,
    method: Method,
    /// The argument of a renewal, an attach, an eviction or a release.
    token: Option<u64>,
    result: CallResult,
    invoked: Timestamp,
    returned: Timestamp,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Method {
    Acquire,
    Try,
    Inspect,
    Renew,
    Attach,
    Evict,
    Release,
}

/// What a call reveals about its key. See `tests/linearizability/README.md`.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "kind", content = "token")]
enum CallResult {
    /// The call acquired the key with this token.
    Granted(u64),
    /// This token held the key.
    HeldBy(u64),
    /// Nobody held the key.
    Free,
    /// The call's token is evicted, and still held the key.
    Evicted,
    /// The call's token did not hold the key. For a renewal or a release, it may have been evicted.
    Stale,
    /// The call's token no longer holds the key, but may have held it when the call began.
    Gone,
    /// The call may or may not have taken effect.
    Failed,
}

/// Makes random calls, one at a time.
pub(crate) struct Caller {
    id: u64,
    client: Client,
    rng: Rng,
    /// The last token that this worker has seen for each key. It may be another worker's, or stale.
    tokens: HashMap<String, Token>,
}

impl Caller {
    pub(crate) fn new(id: u64, client: Client, rng: Rng) -> Caller {
        Caller {
            id,
            client,
            rng,
            tokens: HashMap::new(),
        }
    }

    /// Pauses briefly, and makes a random call.
    pub(crate) fn call(&mut self) -> Call {
        let pause = Duration::from_millis(self.rng.u64(..MAX_PAUSE_MS));
        std::thread::sleep(pause);

        let oldest_key = now() / KEY_INTERVAL;
        let key = format!("mutex-{}", oldest_key + self.rng.u64(..KEYS));
        let token = self.choose_token(&key);

        let invoked = now();
        let (method, result) = match token {
            Some(token) => self.call_by_token(&key, token),
            None => self.call_by_key(&key),
        };
        let returned = now();

        if let CallResult::Granted(seen) | CallResult::HeldBy(seen) = result {
            let seen = Token::new(seen).expect("a valid token");
            self.tokens.insert(key.clone(), seen);
        }

        Call {
            worker: self.id,
            key,
            method,
            token: token.map(Token::get),
            result,
            invoked,
            returned,
        }
    }

    /// Returns the key's last known token for half of the calls, if this worker has one.
    fn choose_token(&mut self, key: &str) -> Option<Token> {
        let token = *self.tokens.get(key)?;
        let uses_token = self.rng.bool();
        uses_token.then_some(token)
    }

    /// Acquires, tries or inspects the key, with equal chances.
    fn call_by_key(&mut self, key: &str) -> (Method, CallResult) {
        let acquire = || self.client.acquire(key).lease(LEASE);

        match self.rng.u8(..3) {
            0 => {
                let wait = Duration::from_millis(self.rng.u64(1..MAX_WAIT_MS));
                (Method::Acquire, grant_result(acquire().wait(wait).block()))
            }
            // This does not queue either, but unlike `try_acquire` its refusal names the holder.
            1 => {
                let request = acquire().deadline(Instant::now());
                (Method::Try, grant_result(request.block()))
            }
            _ => {
                let result = match self.client.inspect(key).block() {
                    Ok(KeyState::Held(holder)) => CallResult::HeldBy(holder.token.get()),
                    Ok(_) => CallResult::Free,
                    Err(_) => CallResult::Failed,
                };
                (Method::Inspect, result)
            }
        }
    }

    /// Renews, attaches, evicts or releases the token. Half of the calls are releases, because only
    /// they free the key.
    fn call_by_token(&mut self, key: &str, token: Token) -> (Method, CallResult) {
        match self.rng.u8(..6) {
            0 => {
                let result = match self.client.renew(key, token, LEASE).block() {
                    Ok(true) => CallResult::HeldBy(token.get()),
                    Ok(false) => CallResult::Stale,
                    Err(_) => CallResult::Failed,
                };
                (Method::Renew, result)
            }
            1 => {
                let result = match self.client.attach(key, token).lease(LEASE).block() {
                    Err(error) if matches!(error.kind(), ErrorKind::LockLost { .. }) => {
                        CallResult::Gone
                    }
                    result => grant_result(result),
                };
                (Method::Attach, result)
            }
            2 => {
                let result = match self.client.evict_with_remaining(key, Some(token)).block() {
                    // Zero follows a retry that found the token gone. The first attempt may or may
                    // not have evicted it.
                    Ok(Some(Duration::ZERO)) | Err(_) => CallResult::Failed,
                    Ok(Some(_)) => CallResult::Evicted,
                    Ok(None) => CallResult::Stale,
                };
                (Method::Evict, result)
            }
            _ => {
                let result = match self.client.release(key, token).block() {
                    Ok(true) => CallResult::Gone,
                    Ok(false) => CallResult::Stale,
                    Err(_) => CallResult::Failed,
                };
                (Method::Release, result)
            }
        }
    }
}

/// Detaches a granted lock, so that only a recorded call can end it.
fn grant_result(result: Result<Lock, Error>) -> CallResult {
    match result {
        Ok(lock) => CallResult::Granted(lock.detach().get()),
        Err(error) => match error.holder() {
            Some(holder) => CallResult::HeldBy(holder.token.get()),
            None => CallResult::Failed,
        },
    }
}
