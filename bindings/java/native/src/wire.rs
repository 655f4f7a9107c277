//! The format of requests and replies, which `Request.java` and `Reply.java` mirror.
//!
//! A number, a flag or a duration in nanoseconds is a big-endian `i64`. Bytes, text and lists start
//! with their length, and an optional value with a flag. A reply starts with a flag that is set if
//! a failure follows instead of the result.

use crate::error::{Failure, Result};
use fairlock::{
    FenceSql, HeldLock, Holders, KeyState, Leader, LockPage, LogLevel, LogRecord, Status, Token,
    Waiter, Waiters,
};
use std::time::Duration;

/// Reads a request. A malformed one is a bug in the jar, and panics.
pub(crate) struct Decoder<'a>(&'a [u8]);

impl<'a> Decoder<'a> {
    pub(crate) fn new(request: &'a [u8]) -> Self {
        Self(request)
    }

    /// Reads a name such as `client.acquire`.
    pub(crate) fn operation(&mut self) -> (&'a str, &'a str) {
        self.text().split_once('.').expect("malformed operation")
    }

    /// Reads the name of the next option. Options are the last arguments of a request.
    pub(crate) fn option(&mut self) -> Option<&'a str> {
        (!self.0.is_empty()).then(|| self.text())
    }

    pub(crate) fn number(&mut self) -> u64 {
        let (number, rest) = self.0.split_first_chunk().expect("truncated request");
        self.0 = rest;
        u64::from_be_bytes(*number)
    }

    pub(crate) fn flag(&mut self) -> bool {
        self.number() != 0
    }

    /// Reads a Java `int`. The core checks its upper bound, and rejects zero.
    pub(crate) fn count(&mut self, name: &str) -> Result<u32> {
        let count = self.number() as i64;
        u32::try_from(count)
            .map_err(|_| Failure::argument(format!("{name} must be positive, got {count}")))
    }

    pub(crate) fn token(&mut self) -> Result<Token> {
        let token = self.number();
        Token::new(token).ok_or_else(|| {
            Failure::argument(format!("token must be positive, got {}", token as i64))
        })
    }

    /// Java sends `Long.MAX_VALUE` for every duration that is too long for nanoseconds.
    pub(crate) fn duration(&mut self) -> Duration {
        match self.number() {
            nanos if nanos == i64::MAX as u64 => Duration::MAX,
            nanos => Duration::from_nanos(nanos),
        }
    }

    pub(crate) fn bytes(&mut self) -> &'a [u8] {
        let length = self.number() as usize;
        let (bytes, rest) = self.0.split_at(length);
        self.0 = rest;
        bytes
    }

    pub(crate) fn text(&mut self) -> &'a str {
        str::from_utf8(self.bytes()).expect("invalid UTF-8")
    }

    pub(crate) fn keys(&mut self) -> Vec<&'a [u8]> {
        (0..self.number()).map(|_| self.bytes()).collect()
    }
}

/// An encoded result or failure.
pub(crate) struct Reply(pub(crate) Vec<u8>);

impl Reply {
    pub(crate) fn of(result: impl Encode) -> Self {
        Self::new(false, result)
    }

    fn new(failed: bool, value: impl Encode) -> Self {
        let mut out = Vec::with_capacity(128);
        (failed, value).encode(&mut out);
        Self(out)
    }
}

impl From<Failure> for Reply {
    fn from(failure: Failure) -> Self {
        Self::new(true, failure)
    }
}

pub(crate) trait Encode {
    fn encode(&self, out: &mut Vec<u8>);
}

/// Implements [`Encode`] as a sequence of values.
macro_rules! encode_as {
    ($type:ty, |$value:pat_param| $($field:expr),+ $(,)?) => {
        impl Encode for $type {
            fn encode(&self, out: &mut Vec<u8>) {
                let $value = self;
                $($field.encode(out);)+
            }
        }
    };
}
pub(crate) use encode_as;

impl Encode for () {
    fn encode(&self, _: &mut Vec<u8>) {}
}

impl Encode for u64 {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.to_be_bytes());
    }
}

impl Encode for [u8] {
    fn encode(&self, out: &mut Vec<u8>) {
        (self.len() as u64).encode(out);
        out.extend_from_slice(self);
    }
}

impl<T: Encode> Encode for Vec<T> {
    fn encode(&self, out: &mut Vec<u8>) {
        (self.len() as u64).encode(out);
        self.iter().for_each(|item| item.encode(out));
    }
}

impl<T: Encode> Encode for Option<T> {
    fn encode(&self, out: &mut Vec<u8>) {
        self.is_some().encode(out);
        self.iter().for_each(|value| value.encode(out));
    }
}

impl<T: Encode + ?Sized> Encode for &T {
    fn encode(&self, out: &mut Vec<u8>) {
        T::encode(self, out);
    }
}

impl<A: Encode, B: Encode> Encode for (A, B) {
    fn encode(&self, out: &mut Vec<u8>) {
        self.0.encode(out);
        self.1.encode(out);
    }
}

encode_as!(bool, |flag| u64::from(*flag));
encode_as!(u32, |number| u64::from(*number));
encode_as!(Token, |token| token.get());
encode_as!(Duration, |time| time.as_nanos().min(i64::MAX as u128)
    as u64);
encode_as!(Vec<u8>, |bytes| bytes.as_slice());
encode_as!(str, |text| text.as_bytes());
encode_as!(String, |text| text.as_bytes());

// The fields are in the order of the components of the Java records.
encode_as!(
    HeldLock,
    |lock| lock.key_bytes,
    lock.token,
    lock.state.as_str(),
    lock.mode.as_str(),
    lock.mode.limit().map(u32::from),
    lock.mode.weight(),
    lock.age,
    lock.remaining,
    lock.holders,
    lock.held_weight,
    lock.waiters,
    lock.value_bytes,
    lock.user,
    lock.name,
    lock.address,
);
encode_as!(
    Waiter,
    |waiter| waiter.position,
    waiter.waited,
    waiter.mode.as_str(),
    waiter.mode.limit().map(u32::from),
    waiter.mode.weight(),
    waiter.user,
    waiter.name,
    waiter.address,
);
encode_as!(
    Status,
    |status| status.role.to_string(),
    status.node,
    status.active,
    status.term,
    status.held,
    status.waiting,
    status.connections,
    status.standbys,
    status.peers,
    status.voters,
    status.preemption_suspended,
    status.problem,
    status.cluster_id,
    status.version,
);
encode_as!(
    LogRecord,
    |record| match record.level {
        LogLevel::Debug => "debug",
        LogLevel::Info => "info",
        LogLevel::Warn => "warning",
    },
    record.event,
    record.message,
    record.key,
    record.server,
    record.token,
    record.duration,
    record.outcome,
);
encode_as!(KeyState, |state| match state {
    KeyState::Held(lock) => (Some(lock), lock.waiters),
    KeyState::Free { waiters } => (None, *waiters),
    _ => (None, 0),
});
encode_as!(
    FenceSql,
    |sql| sql.table,
    sql.claim,
    sql.check,
    sql.reset,
    sql.mark,
    sql.verify,
);
encode_as!(Holders, |holders| holders.count, holders.first);
encode_as!(Waiters, |waiters| waiters.count, waiters.first);
encode_as!(LockPage, |page| page.locks, page.next);
encode_as!(
    Leader,
    |leader| leader.value_bytes,
    leader.token,
    leader.name
);
