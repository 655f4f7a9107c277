//! The text handshake that turns a client connection into a peer link.
//!
//! ```text
//! > J 4 node=a:7420 list=a:7420,b:7420 public=lock.example:7420 secret=...
//! < J 4 ok
//! > frames
//! ```
//!
//! A rejected peer receives an ordinary error reply and is disconnected.

use super::membership::{Membership, MembershipError, NodeId};
use fairlock_protocol::{ErrorCode, SecretRef, limits};

/// The version of the peer protocol, including the frame and record formats.
const VERSION: &str = "4";

/// The reply that accepts a handshake.
pub const ACK: &[u8] = b"J 4 ok\n";

/// Returns whether `line`, without its newline, is [`ACK`].
pub fn is_ack(line: &[u8]) -> bool {
    line == ACK.trim_ascii_end()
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
        "incompatible peer lists: {own} here, {other} on {node}; both nodes must have the same \
         position in both lists, and other nodes the same order"
    )]
    Incompatible {
        /// The sender.
        node: String,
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
            "J {VERSION} node={} list={} public={}",
            self.node, self.list, self.public
        )
        .into_bytes();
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
        let mut fields = line.split(|byte| *byte == b' ');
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
            secret,
        })
    }

    /// Returns the sender's id.
    ///
    /// # Errors
    /// Fails if its list is invalid or conflicts with `own`, or if it claims to be this node.
    pub fn identify(&self, own: &Membership) -> Result<NodeId, HandshakeError> {
        let (node, list) = (self.node.to_owned(), self.list.to_owned());
        match Membership::new(self.list.split(','), self.node) {
            Ok(other) if own.is_compatible(&other) && own.own_id() != other.own_id() => {
                Ok(other.own_id())
            }
            Ok(_) => Err(HandshakeError::Incompatible {
                node,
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
                "J 4 node=b:2 list=a:1,b:2 public=",
                ErrorCode::Syntax,
                "public= is not an address",
            ),
            (
                "J 4 node=b:2 list=a:1,b:2 public=b:2 secret=",
                ErrorCode::Syntax,
                "invalid secret=",
            ),
            (
                "J 4 node=b:2 list=a:1,b:2 public=b:2 secret=s more",
                ErrorCode::Syntax,
                "unexpected field",
            ),
            (
                "J 4 node=b:2 list=b:2,a:1 public=b:2",
                ErrorCode::Syntax,
                "a:1,b:2 here, b:2,a:1 on b:2",
            ),
            (
                "J 4 node=a:1 list=a:1,b:2 public=b:2",
                ErrorCode::Syntax,
                "incompatible peer lists",
            ),
            (
                "J 4 node=x:9 list=a:1,b:2 public=b:2",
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
