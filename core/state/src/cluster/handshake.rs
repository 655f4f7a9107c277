//! The text handshake that turns a client connection into a peer link.
//!
//! ```text
//! > J 4 node=a:7420 list=a:7420,b:7420 public=a:7420 to=b:7420 incarnation=17 secret=...
//! < J 4 ok incarnation=42 standing=active
//! > frames
//! ```
//!
//! A rejected peer receives an ordinary error reply and is disconnected. If the cause is a name or
//! a peer list, the error text starts with the same two fields as an acknowledgement.

use super::membership::{Membership, MembershipError, NodeId};
use fairlock_protocol::{ErrorCode, SecretRef, limits};
use std::fmt;

/// The version of the peer protocol, including the frame and record formats.
const VERSION: &str = "4";

/// The start of the reply that accepts a handshake.
const ACK: &str = "J 4 ok ";

/// A responder's place in the cluster that it is configured for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Standing {
    Active,
    /// It is not active, and a peer accepts it.
    Member,
    /// It is not active, and no peer accepts it.
    Alone,
    /// It has found itself misconfigured and will not serve.
    Excluded,
}

impl Standing {
    const ALL: [Self; 4] = [Self::Active, Self::Member, Self::Alone, Self::Excluded];

    fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Member => "member",
            Self::Alone => "alone",
            Self::Excluded => "excluded",
        }
    }
}

/// The process that answers a handshake. Displays in its wire form.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Responder {
    pub(super) incarnation: u64,
    pub(super) standing: Standing,
}

impl Responder {
    /// Encodes the reply that accepts a handshake, including its newline.
    pub(super) fn encode_ack(self) -> Vec<u8> {
        format!("{ACK}{self}\n").into_bytes()
    }

    /// Parses that reply, without its newline.
    pub(super) fn parse_ack(line: &[u8]) -> Option<Self> {
        let fields = std::str::from_utf8(line).ok()?.strip_prefix(ACK)?;
        Self::split(fields).map(|(responder, _)| responder)
    }

    /// Parses the start of `text`, and returns the rest too.
    pub(super) fn split(text: &str) -> Option<(Self, &str)> {
        let mut fields = text.splitn(3, ' ');
        let incarnation = fields.next()?.strip_prefix("incarnation=")?.parse().ok()?;
        let name = fields.next()?.strip_prefix("standing=")?;
        let standing = Standing::ALL
            .into_iter()
            .find(|standing| standing.as_str() == name)?;
        Some((
            Self {
                incarnation,
                standing,
            },
            fields.next().unwrap_or_default(),
        ))
    }
}

impl fmt::Display for Responder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (incarnation, standing) = (self.incarnation, self.standing.as_str());
        write!(f, "incarnation={incarnation} standing={standing}")
    }
}

/// Encodes a rejection on behalf of a serving Raft cluster. Like that of an active node, it stops a
/// sender that no peer accepts.
pub(crate) fn active_rejection(reason: &str) -> String {
    let responder = Responder {
        incarnation: 0,
        standing: Standing::Active,
    };
    format!("{responder} {reason}")
}

/// Returns whether `line` is a peer handshake of any version.
pub fn is_handshake(line: &[u8]) -> bool {
    line.starts_with(b"J ")
}

/// The first line that a node sends to a peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerHandshake<'a> {
    /// The sender's address, as it appears in `list`.
    pub node: &'a str,
    /// The sender's comma-separated peer list.
    pub list: &'a str,
    /// The address that the sender advertises to clients.
    pub public: &'a str,
    /// The entry of `list` that the sender dialed.
    pub to: &'a str,
    /// The random id of the sender's process.
    pub incarnation: u64,
    /// Whether the receiver's connection to the sender is silent, and should be replaced too.
    pub silent: bool,
    /// The peer secret.
    pub secret: Option<SecretRef<'a>>,
}

/// An unacceptable handshake.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The sender uses a different protocol version.
    #[error("unsupported peer protocol version {0}, expected {VERSION}")]
    Version(String),
    /// The line is malformed.
    #[error("invalid peer handshake: {0}")]
    Syntax(&'static str),
    /// The receiver is not a cluster member.
    #[error("{0} has no peers; set `peers` and `node` on it")]
    NoPeers(String),
    /// The sender dialed another node's address.
    #[error(
        "the server at {to} has `node` set to {own}; `node` must be the host's own entry in `peers`"
    )]
    Misdirected {
        /// The address that the sender dialed.
        to: String,
        /// This node.
        own: String,
    },
    /// The sender is not the process that listens at its address.
    #[error("another process is running as {0}; give each host its own `node` value")]
    DuplicateName(String),
    /// The sender's peer list is invalid.
    #[error("invalid peer list {list} from {node}: {error}")]
    InvalidList {
        /// The sender.
        node: String,
        /// The sender's list.
        list: String,
        /// The cause.
        error: MembershipError,
    },
    /// The two peer lists conflict.
    #[error(
        "incompatible peer lists: {own} on {to}, {other} on {node}; use the same `peers` on both"
    )]
    Incompatible {
        /// The sender.
        node: String,
        /// This node.
        to: String,
        /// This node's list.
        own: String,
        /// The sender's list.
        other: String,
    },
}

impl HandshakeError {
    /// Returns the code for the error reply.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Version(_) => ErrorCode::Version,
            _ => ErrorCode::Syntax,
        }
    }
}

impl<'a> PeerHandshake<'a> {
    /// Encodes the line, including its newline.
    pub fn encode(&self) -> Vec<u8> {
        let mut line = format!(
            "J {VERSION} node={} list={} public={} to={} incarnation={}",
            self.node, self.list, self.public, self.to, self.incarnation
        )
        .into_bytes();
        if self.silent {
            line.extend_from_slice(b" silent=1");
        }
        if let Some(secret) = self.secret {
            line.extend_from_slice(b" secret=");
            line.extend_from_slice(secret.encoded());
        }
        line.push(b'\n');
        line
    }

    /// Parses a line without its newline.
    ///
    /// # Errors
    /// Fails if the line is malformed or has a different version.
    pub fn parse(line: &'a [u8]) -> Result<PeerHandshake<'a>, HandshakeError> {
        let mut fields = line.split(|byte| *byte == b' ').peekable();
        if fields.next() != Some(b"J") {
            return Err(HandshakeError::Syntax("expected J"));
        }
        let version = fields.next().unwrap_or_default();
        if version != VERSION.as_bytes() {
            // The sender is not authenticated yet, so only a number may reach the log.
            let version = String::from_utf8_lossy(version).parse::<u32>();
            let version = version.map_or_else(|_| "unknown".to_owned(), |n| n.to_string());
            return Err(HandshakeError::Version(version));
        }
        let mut text = |name: &str| {
            let field = fields.next().unwrap_or_default();
            let value = field.strip_prefix(name.as_bytes());
            value.and_then(|value| std::str::from_utf8(value).ok())
        };
        let node = text("node=").ok_or(HandshakeError::Syntax("node= is missing"))?;
        let list = text("list=").ok_or(HandshakeError::Syntax("list= is missing"))?;
        let public = text("public=").ok_or(HandshakeError::Syntax("public= is missing"))?;
        let to = text("to=")
            .filter(|to| is_valid_field(to))
            .ok_or(HandshakeError::Syntax("to= is not an address"))?;
        let incarnation = text("incarnation=")
            .and_then(|number| number.parse().ok())
            .ok_or(HandshakeError::Syntax("incarnation= is not a number"))?;
        let silent = fields.next_if(|field| *field == b"silent=1").is_some();
        let secret = match fields.next() {
            None => None,
            Some(field) => {
                let secret = field
                    .strip_prefix(b"secret=")
                    .and_then(|secret| SecretRef::parse(secret).ok());
                Some(secret.ok_or(HandshakeError::Syntax("invalid secret="))?)
            }
        };
        if fields.next().is_some() {
            return Err(HandshakeError::Syntax("unexpected field"));
        }
        if !is_valid_field(public) {
            return Err(HandshakeError::Syntax("public= is not an address"));
        }
        Ok(PeerHandshake {
            node,
            list,
            public,
            to,
            incarnation,
            silent,
            secret,
        })
    }

    /// Returns the sender's id.
    ///
    /// # Errors
    /// Fails if its list is invalid or conflicts with `own`, if it dialed another node, or if it
    /// claims to be this node.
    pub fn identify(&self, own: &Membership) -> Result<NodeId, HandshakeError> {
        let (node, list) = (self.node.to_owned(), self.list.to_owned());
        let to = self.to.to_owned();
        if own.peers().next().is_none() {
            return Err(HandshakeError::NoPeers(to));
        }
        if to != own.own_address() {
            let own = own.own_address().to_owned();
            return Err(HandshakeError::Misdirected { to, own });
        }
        if node == to {
            return Err(HandshakeError::DuplicateName(node));
        }
        match Membership::new(self.list.split(','), self.node) {
            Ok(other) if own.is_compatible(&other) => Ok(other.own_id()),
            Ok(_) => Err(HandshakeError::Incompatible {
                node,
                to,
                own: own.to_string(),
                other: list,
            }),
            Err(error) => Err(HandshakeError::InvalidList { node, list, error }),
        }
    }
}

/// Returns whether `address` can be copied into a reply to a client.
fn is_valid_field(address: &str) -> bool {
    (1..=limits::ADDRESS_BYTES).contains(&address.len())
        && address.bytes().all(|byte| byte.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own() -> Membership {
        Membership::new(["a:1", "b:2"], "a:1").expect("valid list")
    }

    #[test]
    fn round_trips() {
        for secret in [None, SecretRef::parse(b"open%20sesame").ok()] {
            let handshake = PeerHandshake {
                node: "b:2",
                list: "a:1,b:2,-,c:3",
                public: "lock.example:7420",
                to: "a:1",
                incarnation: 7,
                silent: secret.is_some(),
                secret,
            };
            let line = handshake.encode();
            let line = line.strip_suffix(b"\n").expect("newline");
            assert!(is_handshake(line));
            let read = PeerHandshake::parse(line).expect("valid handshake");
            assert_eq!(read, handshake);
            assert_eq!(read.identify(&own()), Ok(NodeId(1)));
        }
    }

    #[test]
    fn rejects_invalid_handshakes() {
        for (line, code, text) in [
            ("J 9 whatever=x", ErrorCode::Version, "version 9"),
            ("J", ErrorCode::Version, "unsupported peer protocol"),
            ("J 4 node=b:2", ErrorCode::Syntax, "list= is missing"),
            (
                "J 4 node=b:2 list=a:1,b:2",
                ErrorCode::Syntax,
                "public= is missing",
            ),
            (
                "J 4 node=b:2 list=a:1,b:2 public= to=a:1 incarnation=7",
                ErrorCode::Syntax,
                "public= is not an address",
            ),
            (
                "J 4 node=b:2 list=a:1,b:2 public=b:2 to=a:1 incarnation=7 secret=",
                ErrorCode::Syntax,
                "invalid secret=",
            ),
            (
                "J 4 node=b:2 list=a:1,b:2 public=b:2 to=a:1 incarnation=7 secret=s more",
                ErrorCode::Syntax,
                "unexpected field",
            ),
            (
                "J 4 node=b:2 list=b:2,a:1 public=b:2 to=a:1 incarnation=7",
                ErrorCode::Syntax,
                "a:1,b:2 on a:1, b:2,a:1 on b:2",
            ),
            (
                "J 4 node=a:1 list=a:1,b:2 public=b:2 to=a:1 incarnation=7",
                ErrorCode::Syntax,
                "another process is running as a:1",
            ),
            (
                "J 4 node=b:2 list=a:1,b:2,c:3 public=b:2 to=c:3 incarnation=7",
                ErrorCode::Syntax,
                "the server at c:3 has `node` set to a:1",
            ),
            (
                "J 4 node=x:9 list=a:1,b:2 public=b:2 to=a:1 incarnation=7",
                ErrorCode::Syntax,
                "node x:9 is not in the peer list",
            ),
        ] {
            let error = PeerHandshake::parse(line.as_bytes())
                .and_then(|handshake| handshake.identify(&own()))
                .expect_err(line);
            assert_eq!(error.code(), code, "{line}");
            assert!(error.to_string().contains(text), "{line}: {error}");
        }
    }
}
