//! The text handshake that turns a client connection into a Raft connection.
//!
//! ```text
//! > J raft/1 secret=...
//! < J raft/1 ok
//! ```
//!
//! The dialer sends nothing more until it has the reply.

use crate::cluster::Rejection;
use crate::secret::Secret;
use fairlock_protocol::{ErrorCode, SecretRef};

/// The version covers the peer protocol and the record format.
const PREFIX: &[u8] = b"J raft/1 secret=";

/// The reply that accepts a handshake.
pub const ACK: &[u8] = b"J raft/1 ok\n";

/// Returns the first line that a node sends to a peer.
pub fn encode(secret: Option<&Secret>) -> Vec<u8> {
    let mut line = PREFIX.to_vec();
    if let Some(secret) = secret {
        SecretRef::encode(secret.as_bytes(), &mut line);
    }
    line.push(b'\n');
    line
}

/// Returns whether `line` is a Raft handshake of any version.
pub(crate) fn is_raft(line: &[u8]) -> bool {
    line.starts_with(b"J raft/")
}

pub(super) fn authenticate(secret: Option<&Secret>, line: &[u8]) -> Result<(), Rejection> {
    let matches = |given| {
        let given = SecretRef::parse(given);
        secret.is_none_or(|secret| given.is_ok_and(|given| secret.matches(&given.decode())))
    };
    let (code, text) = match line.strip_prefix(PREFIX) {
        Some(given) if matches(given) => return Ok(()),
        Some(_) => (ErrorCode::Auth, "wrong or missing cluster secret"),
        None => (
            ErrorCode::Version,
            "unsupported peer protocol version, expected raft/1",
        ),
    };
    Err(Rejection {
        code,
        text: text.to_owned(),
    })
}
