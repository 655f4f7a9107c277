//! Messages from client to server.

use crate::codec::{Fields, LineWriter, Named, parse_u64};
use crate::{
    ClientId, ErrorCode, EscapeError, KeyRef, Millis, NameRef, Opcode, Prefix, SecretRef, Tag,
    Token, Wait, limits,
};
use bytes::BufMut;

/// A request, borrowing from the line it was parsed from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Request<'a> {
    /// `A`: acquire a lock.
    Acquire {
        /// The lock's key.
        key: KeyRef<'a>,
        /// The lease, measured from the grant.
        lease: Millis,
        /// How long to wait if the lock is held.
        wait: Wait,
        /// Echoed in the reply.
        tag: Option<Tag>,
    },
    /// `R`: release a lock.
    Release {
        /// The lock's key.
        key: KeyRef<'a>,
        /// The fencing token of the grant.
        token: Token,
        /// Echoed in the reply.
        tag: Option<Tag>,
    },
    /// `K`: renew a lease. A renewal never shortens it.
    Renew {
        /// The lock's key.
        key: KeyRef<'a>,
        /// The fencing token of the grant.
        token: Token,
        /// The new lease, measured from when the server receives the request.
        lease: Millis,
        /// Echoed in the reply.
        tag: Option<Tag>,
    },
    /// `C`: cancel an acquire request of this client.
    Cancel {
        /// The lock's key.
        key: KeyRef<'a>,
        /// The attempt to cancel. Earlier attempts are cancelled too.
        tag: Tag,
    },
    /// `I`: get the state of a lock.
    Inspect {
        /// The lock's key.
        key: KeyRef<'a>,
        /// Echoed in the reply.
        tag: Option<Tag>,
    },
    /// `W`: list the waiters of a lock.
    Waiters {
        /// The lock's key.
        key: KeyRef<'a>,
        /// The maximum number of rows.
        limit: u32,
        /// Echoed in the reply.
        tag: Option<Tag>,
    },
    /// `L`: list held locks.
    List {
        /// The key prefix to match.
        prefix: Prefix<'a>,
        /// The maximum number of rows.
        limit: u32,
        /// The last key of the previous page.
        after: Option<KeyRef<'a>>,
        /// Echoed in the reply.
        tag: Option<Tag>,
    },
    /// `H`: the handshake, valid only as the first line of a connection.
    Hello(Hello<'a>),
    /// `P`: check that the connection is alive.
    Ping {
        /// Echoed in the reply.
        tag: Option<Tag>,
    },
    /// `S`: get the node's status.
    Status,
}

/// The client's side of the handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Hello<'a> {
    /// Identifies the client across its connections.
    pub id: Option<ClientId>,
    /// The name shown in lists of holders and waiters.
    pub name: Option<NameRef<'a>>,
    /// The highest token that the client has seen.
    pub seen: Option<Token>,
    /// The shared secret, or `user:password`.
    pub auth: Option<SecretRef<'a>>,
}

/// A malformed request. Converts into the [`Reply`](crate::Reply) to send back.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{text}")]
pub struct ParseError<'a> {
    /// The request's opcode, if it was recognized.
    pub opcode: Option<Opcode>,
    /// The key or prefix field if it is valid, otherwise `-`.
    pub key: &'a [u8],
    /// The error code.
    pub code: ErrorCode,
    /// The request's tag, if it is valid.
    pub tag: Option<Tag>,
    /// A human-readable description.
    pub text: &'static str,
}

impl<'a> Request<'a> {
    /// Parses a line without its terminator.
    ///
    /// # Errors
    ///
    /// Reports the first field that is missing, invalid or unexpected.
    pub fn parse(line: &'a [u8]) -> Result<Request<'a>, ParseError<'a>> {
        request(&mut Fields::new(line)).map_err(|error| ParseError::new(line, error))
    }

    /// Appends the request to `out`, including the line terminator.
    pub fn encode(&self, out: &mut impl BufMut) {
        let line = match *self {
            Request::Acquire {
                key,
                lease,
                wait,
                tag,
            } => LineWriter::new(out, b'A')
                .field(key)
                .field(lease)
                .field(wait)
                .optional(tag),
            Request::Release { key, token, tag } => LineWriter::new(out, b'R')
                .field(key)
                .field(token)
                .optional(tag),
            Request::Renew {
                key,
                token,
                lease,
                tag,
            } => LineWriter::new(out, b'K')
                .field(key)
                .field(token)
                .field(lease)
                .optional(tag),
            Request::Cancel { key, tag } => LineWriter::new(out, b'C').field(key).field(tag),
            Request::Inspect { key, tag } => LineWriter::new(out, b'I').field(key).optional(tag),
            Request::Waiters { key, limit, tag } => LineWriter::new(out, b'W')
                .field(key)
                .field(limit)
                .optional(tag),
            Request::List {
                prefix,
                limit,
                after,
                tag,
            } => LineWriter::new(out, b'L')
                .field(prefix.field())
                .field(limit)
                .optional(after.map(|key| Named("after", key)))
                .optional(tag),
            Request::Hello(hello) => LineWriter::new(out, b'H')
                .field(limits::VERSION)
                .optional(hello.id.map(|id| Named("id", id)))
                .optional(hello.name.map(|name| Named("name", name.encoded())))
                .optional(hello.seen.map(|seen| Named("seen", seen)))
                .optional(hello.auth.map(|auth| Named("auth", auth.encoded()))),
            Request::Ping { tag } => LineWriter::new(out, b'P').optional(tag),
            Request::Status => LineWriter::new(out, b'S'),
        };
        line.finish();
    }
}

impl<'a> ParseError<'a> {
    /// Recovers the fields that the client needs to match the error to its request.
    fn new(line: &'a [u8], FieldError(code, text): FieldError) -> Self {
        let mut fields = Fields::new(line);
        let opcode = fields.next().and_then(Opcode::parse);
        // Consume the key first, because a key may look like a tag.
        let key = match opcode {
            Some(Opcode::List) => fields.next().filter(|f| Prefix::parse(f).is_ok()),
            Some(opcode) if opcode.has_key() => fields.next().filter(|f| KeyRef::parse(f).is_ok()),
            _ => None,
        };
        ParseError {
            opcode,
            key: key.unwrap_or(b"-"),
            code,
            tag: fields.last().and_then(Tag::parse),
            text,
        }
    }
}

/// The code and text of a [`ParseError`].
struct FieldError(ErrorCode, &'static str);

const fn syntax(text: &'static str) -> FieldError {
    FieldError(ErrorCode::Syntax, text)
}

fn invalid_key(error: EscapeError) -> FieldError {
    let text = match error {
        EscapeError::Empty => "key is empty",
        EscapeError::TooLong => "key exceeds 512 bytes",
        EscapeError::UnescapedByte => "key contains an unescaped control character",
        EscapeError::InvalidEscape => "% in a key must be followed by two upper-case hex digits",
        EscapeError::UnnecessaryEscape => "key contains an unnecessary escape sequence",
    };
    FieldError(ErrorCode::Key, text)
}

fn request<'a>(fields: &mut Fields<'a>) -> Result<Request<'a>, FieldError> {
    let request = match Opcode::parse(required(fields)?).ok_or(syntax("unknown operation"))? {
        Opcode::Acquire => Request::Acquire {
            key: key(fields)?,
            lease: lease(fields)?,
            wait: wait(fields)?,
            tag: tag(fields)?,
        },
        Opcode::Release => Request::Release {
            key: key(fields)?,
            token: token(fields)?,
            tag: tag(fields)?,
        },
        Opcode::Renew => Request::Renew {
            key: key(fields)?,
            token: token(fields)?,
            lease: lease(fields)?,
            tag: tag(fields)?,
        },
        Opcode::Cancel => Request::Cancel {
            key: key(fields)?,
            tag: tag(fields)?.ok_or(syntax("cancel requires the tag of the acquire request"))?,
        },
        Opcode::Inspect => Request::Inspect {
            key: key(fields)?,
            tag: tag(fields)?,
        },
        Opcode::Waiters => Request::Waiters {
            key: key(fields)?,
            limit: limit(fields)?,
            tag: tag(fields)?,
        },
        Opcode::List => Request::List {
            prefix: Prefix::parse(required(fields)?).map_err(invalid_key)?,
            limit: limit(fields)?,
            after: after(fields)?,
            tag: tag(fields)?,
        },
        Opcode::Hello => Request::Hello(hello(fields)?),
        Opcode::Ping => Request::Ping { tag: tag(fields)? },
        Opcode::Status => Request::Status,
    };
    match fields.rest() {
        None => Ok(request),
        Some(_) => Err(syntax("too many fields")),
    }
}

fn required<'a>(fields: &mut Fields<'a>) -> Result<&'a [u8], FieldError> {
    fields.next().ok_or(syntax("missing field"))
}

fn key<'a>(fields: &mut Fields<'a>) -> Result<KeyRef<'a>, FieldError> {
    KeyRef::parse(required(fields)?).map_err(invalid_key)
}

fn lease(fields: &mut Fields<'_>) -> Result<Millis, FieldError> {
    Millis::parse_bounded(required(fields)?).ok_or(FieldError(
        ErrorCode::Lease,
        "lease must be 0.001 to max_lease seconds, with at most 3 decimal places",
    ))
}

fn wait(fields: &mut Fields<'_>) -> Result<Wait, FieldError> {
    Wait::parse(required(fields)?).ok_or(FieldError(
        ErrorCode::Wait,
        "wait must be -, 0, or 0.001 to 31536000 seconds, with at most 3 decimal places",
    ))
}

fn token(fields: &mut Fields<'_>) -> Result<Token, FieldError> {
    Token::parse(required(fields)?).ok_or(syntax("token must be an integer from 1 to 2^63-1"))
}

fn limit(fields: &mut Fields<'_>) -> Result<u32, FieldError> {
    parse_u64(required(fields)?)
        .and_then(|rows| u32::try_from(rows).ok())
        .filter(|rows| (1..=limits::ROWS_MAX).contains(rows))
        .ok_or(syntax("limit must be an integer from 1 to 100000"))
}

fn tag(fields: &mut Fields<'_>) -> Result<Option<Tag>, FieldError> {
    fields
        .next()
        .map(|field| Tag::parse(field).ok_or(syntax("expected a tag: #number or #number.attempt")))
        .transpose()
}

fn after<'a>(fields: &mut Fields<'a>) -> Result<Option<KeyRef<'a>>, FieldError> {
    let Some(rest) = fields.rest().and_then(|rest| rest.strip_prefix(b"after=")) else {
        return Ok(None);
    };
    *fields = Fields::new(rest);
    key(fields).map(Some)
}

fn hello<'a>(fields: &mut Fields<'a>) -> Result<Hello<'a>, FieldError> {
    let version = parse_u64(required(fields)?).ok_or(syntax("version must be an integer"))?;
    if version != u64::from(limits::VERSION) {
        return Err(FieldError(
            ErrorCode::Version,
            "unsupported protocol version, expected version 1",
        ));
    }
    let mut hello = Hello::default();
    for field in fields {
        let duplicate = if let Some(id) = field.strip_prefix(b"id=") {
            let id = ClientId::parse(id).ok_or(syntax("id must be 32 hex digits"))?;
            hello.id.replace(id).is_some()
        } else if let Some(name) = field.strip_prefix(b"name=") {
            let name = NameRef::parse(name)
                .map_err(|_| syntax("name must be 1 to 128 bytes, escaped like a key"))?;
            hello.name.replace(name).is_some()
        } else if let Some(seen) = field.strip_prefix(b"seen=") {
            let seen = Token::parse(seen).ok_or(syntax("seen must be a token"))?;
            hello.seen.replace(seen).is_some()
        } else if let Some(auth) = field.strip_prefix(b"auth=") {
            let auth = SecretRef::parse(auth)
                .map_err(|_| syntax("auth must be 1 to 512 bytes, escaped like a key"))?;
            hello.auth.replace(auth).is_some()
        } else {
            return Err(syntax("unknown field, expected id, name, seen or auth"));
        };
        if duplicate {
            return Err(syntax("duplicate field"));
        }
    }
    Ok(hello)
}
