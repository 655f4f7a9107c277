//! The options of an acquire: their defaults, their validation and the command that they select.

use crate::error::{Error, ErrorExt};
use crate::io::{AcquireRequest, Command, Renewal};
use crate::option_name::option;
use crate::validate;
use fairlock_protocol::{Key, Mode, Permits, Token, Wait};
use std::time::Duration;

/// The lease of a lock that is acquired without one.
pub const DEFAULT_LEASE: Duration =
    Duration::from_millis(fairlock_protocol::limits::DEFAULT_LEASE_MS);

/// The shortest lease that can be renewed automatically.
const MIN_KEEP_ALIVE_LEASE: Duration = Duration::from_secs(1);

/// What to acquire. The keys include the [namespace](crate::Namespace).
#[derive(Clone, Debug)]
pub enum Target {
    /// One key.
    Key(Key),
    /// The keys of a lock set, from [`Namespace::set`](crate::Namespace::set).
    Set(Vec<Key>),
    /// The leadership of an election.
    Campaign(Key),
    /// An existing grant, to take over.
    Attach(Key, Token),
}

/// The options of an acquire, as the application gave them. The methods of `fairlock::Acquire`
/// document them.
#[derive(Clone, Debug, Default)]
#[allow(missing_docs, reason = "the public builder describes the fields")]
pub struct AcquireOptions {
    pub lease: Option<Duration>,
    /// Zero means no limit.
    pub wait: Option<Duration>,
    /// The time until the deadline. Zero means one attempt.
    pub deadline: Option<Duration>,
    /// Whether the call is one of those that never wait.
    pub is_try: bool,
    pub keep_alive: Option<bool>,
    pub shared: bool,
    pub limit: Option<u32>,
    pub weight: Option<u32>,
    pub value: Vec<u8>,
    pub min_hold: Duration,
    pub release_after_disconnect: Option<Duration>,
    pub max_hold: Option<Duration>,
    /// Whether to log the result of the call and the end of the hold.
    pub log: bool,
}

impl AcquireOptions {
    /// Validates the options, and returns the command that acquires `target` with them.
    pub fn command(&self, target: Target) -> Result<Command, Error> {
        let options = self.request(matches!(target, Target::Campaign(_)))?;

        // An attach takes over an existing grant, so it rejects the options that describe how to
        // obtain a new one. These must have their defaults.
        let applies_to_attach = options.wait == Wait::Forever
            && options.mode == Mode::Exclusive
            && options.min_hold.is_none()
            && options.release_after_disconnect.is_none()
            && options.value.is_none();

        match target {
            Target::Key(key) => Ok(Command::Acquire { key, options }),
            Target::Set(keys) => Ok(Command::AcquireAll { keys, options }),
            Target::Campaign(key) => Ok(Command::Campaign { key, options }),
            Target::Attach(key, token) if applies_to_attach => Ok(Command::Attach {
                key,
                token,
                options,
            }),
            Target::Attach(..) => Err(Error::invalid_argument(
                "wait, min_hold, release_after_disconnect, shared, limit and value do not apply to attach",
            )),
        }
    }

    /// Applies the defaults, and converts the options to the units of the protocol.
    fn request(&self, is_campaign: bool) -> Result<AcquireRequest, Error> {
        let renewal = match self.keep_alive {
            _ if is_campaign => Renewal::Always,
            Some(keep_alive) => Renewal::from(keep_alive),
            None if self.lease.is_none() => Renewal::Default,
            None => Renewal::Off,
        };

        let lease = self.lease.unwrap_or(DEFAULT_LEASE);
        if renewal != Renewal::Off && lease < MIN_KEEP_ALIVE_LEASE {
            let expected = format!("at least 1 s with {}", option("keep_alive"));
            return Err(Error::invalid_duration("lease", lease, expected));
        }

        let optional = |name, value: Option<Duration>| {
            value
                .map(|value| validate::duration(name, value))
                .transpose()
        };
        let request = AcquireRequest {
            mode: self.mode(is_campaign)?,
            value: validate::value(&self.value)?,
            lease: validate::duration("lease", lease)?,
            wait: self.wait()?,
            renewal,
            min_hold: match self.min_hold {
                Duration::ZERO => None,
                time => Some(validate::duration("min_hold", time)?),
            },
            release_after_disconnect: optional(
                "release_after_disconnect",
                self.release_after_disconnect,
            )?,
            max_hold: optional("max_hold", self.max_hold)?,
            log: self.log,
        };

        if self.max_hold.is_some() && renewal == Renewal::Off {
            let message = format!("{} requires {}", option("max_hold"), option("keep_alive"));
            return Err(Error::invalid_argument(message));
        }

        Ok(request)
    }

    fn wait(&self) -> Result<Wait, Error> {
        let conflict = |problem| {
            let message = format!("{} and {} {problem}", option("wait"), option("deadline"));
            Err(Error::invalid_argument(message))
        };

        match (self.wait, self.deadline) {
            (None, None) if self.is_try => Ok(Wait::No),
            _ if self.is_try => conflict("do not apply to a call that does not wait"),
            (Some(_), Some(_)) => conflict("cannot both be set"),
            (wait, None) => validate::wait(wait.unwrap_or_default()),
            (None, Some(time)) => validate::deadline(time),
        }
    }

    fn mode(&self, is_campaign: bool) -> Result<Mode, Error> {
        let invalid = |problem: &str| Err(Error::invalid_argument(problem));

        match (self.shared, self.limit) {
            (_, None) if self.weight.is_some() => invalid("weight requires limit"),
            (false, None) => Ok(Mode::Exclusive),
            _ if is_campaign => invalid("shared and limit do not apply to a campaign"),
            (true, None) => Ok(Mode::Shared),
            (true, Some(limit)) => {
                invalid(&format!("a shared lock cannot have a limit, got {limit}"))
            }
            (false, Some(0)) => invalid("limit must be at least 1, got 0"),
            (false, Some(limit)) => {
                let weight = self.weight.unwrap_or(1);
                match Permits::new(weight, limit) {
                    Some(permits) => Ok(Mode::Permit(permits)),
                    None => invalid(&format!(
                        "weight must be from 1 to the limit of {limit}, got {weight}"
                    )),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;

    const SECOND: Option<Duration> = Some(Duration::from_secs(1));

    /// Applies `set` to the default options, and expects an error that contains `expected`.
    #[track_caller]
    fn assert_invalid(expected: &str, set: impl FnOnce(&mut AcquireOptions)) {
        let mut options = AcquireOptions::default();
        set(&mut options);

        let target = Target::Key(Key::new(b"k").unwrap());
        let Err(error) = options.command(target) else {
            panic!("accepted {options:?}");
        };

        assert_eq!(error.kind(), &ErrorKind::InvalidArgument);
        assert!(error.to_string().contains(expected), "{error}");
    }

    #[test]
    fn errors_name_the_option() {
        assert_invalid("lease", |o| o.lease = Some(Duration::MAX));
        assert_invalid("deadline", |o| o.deadline = Some(Duration::MAX));
        assert_invalid("min_hold", |o| o.min_hold = Duration::MAX);
        assert_invalid("max_hold", |o| o.max_hold = Some(Duration::ZERO));
        assert_invalid("limit", |o| o.limit = Some(0));
        assert_invalid("weight", |o| o.weight = Some(1));
        assert_invalid("value", |o| o.value = vec![b'x'; 513]);
    }

    #[test]
    fn wait_and_deadline_are_mutually_exclusive() {
        assert_invalid("cannot both be set", |o| {
            o.wait = SECOND;
            o.deadline = SECOND;
        });
    }

    #[test]
    fn try_accepts_neither_wait_nor_deadline() {
        for (wait, deadline) in [(SECOND, None), (None, SECOND)] {
            assert_invalid("does not wait", |o| {
                o.is_try = true;
                o.wait = wait;
                o.deadline = deadline;
            });
        }
    }
}
