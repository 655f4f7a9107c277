//! The request and the verdict that turn a client connection into a peer connection, in both
//! cluster modes. [`super::auth`] carries and authenticates them.
//!
//! ```text
//! > versions=1-2 server=0.2.0 mode=raft node=a:7420 to=b:7420 incarnation=0
//! < incarnation=0 standing=active version=1
//! ```
//!
//! The dialer sends the request (`>`), and the listener, or *responder*, returns the verdict (`<`).
//! The listener chooses the highest [format version](crate::version) that both nodes support. A
//! verdict that rejects the request has `error=` instead of `version=`.
//!
//! A node must be able to parse the handshake of any release. It therefore ignores unknown fields,
//! and no release may add a possible value to an existing field.

use super::membership::{Membership, MembershipError, NodeId};
use crate::version::{FORMATS, Formats, RELEASE};
use fairlock_protocol::{EscapedText, limits};
use std::fmt;

// The values of the `mode` field.
pub(super) const PRIORITY: &str = "priority";
const RAFT: &str = "raft";

/// Keeps a rejection within one protocol line, even when it is escaped.
const MAX_REASON_BYTES: usize = 768;
/// The longest software version that a request may name.
const MAX_SERVER_BYTES: usize = 64;

/// A responder's place in the cluster that it is configured for.
///
/// Nodes that reject each other exchange no heartbeats. A rejected dialer uses the standing instead
/// to decide whether it may serve (Misconfiguration 3 and 4).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Standing {
    /// It is active or, in Raft mode, knows a leader.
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

/// The process that answers a handshake.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Responder {
    /// The random id of the process, or 0 in Raft mode.
    pub(crate) incarnation: u64,
    pub(crate) standing: Standing,
}

impl Responder {
    /// Returns whether the node is in Raft mode, which has no incarnations.
    pub(crate) fn is_raft(self) -> bool {
        self.incarnation == 0
    }
}

/// The answer to a [`PeerHandshake`]. Displays in its wire form.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HandshakeVerdict {
    pub(crate) responder: Responder,
    /// The format version of the connection, or the reason why the request was rejected.
    pub outcome: Result<u32, String>,
}

impl HandshakeVerdict {
    /// Returns whether the responder is active or, in Raft mode, knows a leader.
    pub fn is_serving(&self) -> bool {
        self.responder.standing == Standing::Active
    }

    /// Parses a verdict. Returns `None` if a required field is missing or malformed.
    pub(super) fn parse(fields: &str) -> Option<Self> {
        let standing = field(fields, "standing")?;
        let responder = Responder {
            incarnation: field(fields, "incarnation")?.parse().ok()?,
            standing: Standing::ALL
                .into_iter()
                .find(|known| known.as_str() == standing)?,
        };

        let outcome = match field(fields, "error") {
            Some(reason) => Err(sanitize(&EscapedText(reason.as_bytes()).decode())),
            None => match field(fields, "version")?.parse().ok()? {
                version if FORMATS.contains(version) => Ok(version),
                version => Err(format!("peer chose unsupported format version {version}")),
            },
        };

        Some(Self { responder, outcome })
    }
}

impl fmt::Display for HandshakeVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let incarnation = self.responder.incarnation;
        let standing = self.responder.standing.as_str();
        write!(f, "incarnation={incarnation} standing={standing}")?;

        match &self.outcome {
            Err(reason) => {
                let reason = EscapedText::encode(&sanitize(reason));
                write!(f, " error={}", String::from_utf8_lossy(&reason))
            }
            Ok(version) => write!(f, " version={version}"),
        }
    }
}

/// Returns the value of `name=` in space-separated fields.
pub(super) fn field<'a>(fields: &'a str, name: &str) -> Option<&'a str> {
    let mut fields = fields.split(' ');
    fields.find_map(|field| field.strip_prefix(name)?.strip_prefix('='))
}

/// Makes a reason from the network safe to log and to include in a reply: truncates it, and
/// replaces everything but printable ASCII with spaces.
pub(crate) fn sanitize(reason: &str) -> String {
    let printable = |c: char| if c.is_ascii_graphic() { c } else { ' ' };
    reason
        .chars()
        .map(printable)
        .take(MAX_REASON_BYTES)
        .collect()
}

/// A dialer's request to become a peer. Displays in its wire form.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PeerHandshake<'a> {
    /// The format versions that the sender supports.
    pub(crate) versions: Formats,
    /// The sender's software version, which is only displayed.
    pub(crate) server: &'a str,
    /// The sender's cluster mode.
    pub(crate) mode: &'a str,
    /// The sender's `node` setting.
    pub(crate) node: &'a str,
    /// The address that the sender dialed.
    pub(crate) to: &'a str,
    /// The random id of the sender's process. Only priority mode uses this and the fields below.
    pub(crate) incarnation: u64,
    /// The sender's comma-separated peer list.
    pub(crate) list: &'a str,
    /// The address that the sender advertises to clients.
    pub(crate) public: &'a str,
    /// Whether the sender has received nothing from the receiver for the failure timeout. The
    /// receiver should then replace its own connection to the sender too.
    pub(crate) silent: bool,
}

/// An unacceptable handshake.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    /// The nodes have no format version in common.
    #[error(
        "unsupported peer format: fairlock {server} offers versions {versions}, but {RELEASE} \
         supports {FORMATS}; upgrade one minor release at a time"
    )]
    Version {
        /// The sender's software version.
        server: String,
        /// The sender's format versions.
        versions: Formats,
    },
    /// The sender has another `cluster_mode`.
    #[error("mixed cluster modes: a {other} node connected to a {own} node")]
    MixedModes {
        /// This node's mode.
        own: &'static str,
        /// The sender's mode.
        other: String,
    },
    /// The sender's address for clients is empty, or too long for a reply.
    #[error("invalid advertised address {0:?}")]
    InvalidAdvertise(String),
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
        "incompatible peer lists: {own} on {to}, {other} on {node}; use the same `peers` on \
         both (to replace a node, put `-` in its position, append the new one, and start that last)"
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

impl<'a> PeerHandshake<'a> {
    /// Returns the request of the Raft node `node`, which has dialed `to`.
    pub fn raft(node: &'a str, to: &'a str) -> Self {
        Self {
            versions: FORMATS,
            server: RELEASE,
            mode: RAFT,
            node,
            to,
            incarnation: 0,
            list: "",
            public: "",
            silent: false,
        }
    }

    /// Parses a request. Returns `None` if it lacks a field that every version and mode sends.
    pub(crate) fn parse(fields: &'a str) -> Option<Self> {
        Some(Self {
            versions: Formats::parse(field(fields, "versions")?)?,
            server: field(fields, "server").filter(|text| text.len() <= MAX_SERVER_BYTES)?,
            mode: field(fields, "mode")?,
            node: field(fields, "node")?,
            to: field(fields, "to")?,
            incarnation: field(fields, "incarnation")?.parse().ok()?,
            list: field(fields, "list").unwrap_or_default(),
            public: field(fields, "public").unwrap_or_default(),
            silent: field(fields, "silent") == Some("1"),
        })
    }

    /// Returns the format version for this connection. Call this before the other checks, because
    /// without a common version, the other fields cannot be relied on.
    pub(crate) fn negotiate(&self) -> Result<u32, HandshakeError> {
        FORMATS
            .negotiate(self.versions)
            .ok_or_else(|| HandshakeError::Version {
                server: self.server.to_owned(),
                versions: self.versions,
            })
    }

    fn check_mode(&self, own: &'static str) -> Result<(), HandshakeError> {
        if self.mode != own {
            let other = self.mode.to_owned();
            return Err(HandshakeError::MixedModes { own, other });
        }
        Ok(())
    }

    /// Checks that the request is addressed to this node, `own`.
    ///
    /// A stranger that listens at a peer's former address receives requests with a valid proof of
    /// the cluster secret. This check keeps it from authenticating to another node by relaying one.
    fn check_recipient(&self, own: &str) -> Result<(), HandshakeError> {
        if self.to != own {
            return Err(HandshakeError::Misdirected {
                to: self.to.to_owned(),
                own: own.to_owned(),
            });
        }
        Ok(())
    }

    /// Checks the request on the Raft node `own`.
    pub(crate) fn check_raft(&self, own: &str) -> Result<(), HandshakeError> {
        self.check_mode(RAFT)?;
        self.check_recipient(own)
    }

    /// Checks the request on a node in priority mode, and returns the sender's id.
    pub(crate) fn identify(&self, own: &Membership) -> Result<NodeId, HandshakeError> {
        self.check_mode(PRIORITY)?;
        if own.peers().next().is_none() {
            return Err(HandshakeError::NoPeers(self.to.to_owned()));
        }
        self.check_recipient(own.own_address())?;

        if !(1..=limits::ADDRESS_BYTES).contains(&self.public.len()) {
            return Err(HandshakeError::InvalidAdvertise(self.public.to_owned()));
        }
        // The sender has dialed itself, or two processes have the same `node`.
        if self.node == self.to {
            return Err(HandshakeError::DuplicateName(self.node.to_owned()));
        }

        match Membership::new(self.list.split(','), self.node) {
            Ok(other) if own.is_compatible(&other) => Ok(other.own_id()),
            Ok(_) => Err(HandshakeError::Incompatible {
                node: self.node.to_owned(),
                to: self.to.to_owned(),
                own: own.to_string(),
                other: self.list.to_owned(),
            }),
            Err(error) => Err(HandshakeError::InvalidList {
                node: self.node.to_owned(),
                list: self.list.to_owned(),
                error,
            }),
        }
    }
}

impl fmt::Display for PeerHandshake<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "versions={} server={} mode={} node={} to={} incarnation={}",
            self.versions, self.server, self.mode, self.node, self.to, self.incarnation
        )?;
        if self.mode == PRIORITY {
            write!(f, " list={} public={}", self.list, self.public)?;
        }
        if self.silent {
            f.write_str(" silent=1")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST: &str = "versions=1-1 server=0.1.0 mode=priority node=b:2 to=a:1 incarnation=7 \
                           list=a:1,b:2 public=p:1 silent=1";

    /// Checks `request` as node `a:1` of the cluster `a:1,b:2`, and returns the sender's ID.
    fn identify(request: &str) -> Result<NodeId, HandshakeError> {
        let own = Membership::new(["a:1", "b:2"], "a:1").expect("valid list");
        let request = PeerHandshake::parse(request).expect(request);
        request.negotiate().and_then(|_| request.identify(&own))
    }

    #[test]
    fn round_trips() {
        assert_eq!(PeerHandshake::parse(REQUEST).unwrap().to_string(), REQUEST);

        for outcome in [Ok(1), Err("100% standing=active".to_owned())] {
            let responder = Responder {
                incarnation: 7,
                standing: Standing::Alone,
            };
            let verdict = HandshakeVerdict { responder, outcome };
            assert_eq!(HandshakeVerdict::parse(&verdict.to_string()), Some(verdict));
        }
    }

    #[test]
    fn accepts_newer_sender_that_supports_this_version() {
        // The sender adds an unknown field, and offers later versions too.
        let request = REQUEST.replace("versions=1-1", "new=1 versions=1-99");
        assert_eq!(identify(&request), Ok(NodeId(1)));

        let version = PeerHandshake::parse(&request).unwrap().negotiate();
        assert_eq!(version, Ok(FORMATS.highest));
    }

    #[test]
    fn dialer_accepts_only_a_version_that_it_offered() {
        let outcome = |version| {
            let fields = format!("new=1 incarnation=7 standing=active version={version}");
            HandshakeVerdict::parse(&fields).unwrap().outcome
        };

        assert_eq!(outcome(1), Ok(1));
        assert!(outcome(99).unwrap_err().contains("version 99"));
    }

    #[test]
    fn rejects_incompatible_requests() {
        // Each case replaces `from` by `to` in a valid request, and expects an error with `text`.
        for (from, to, text) in [
            ("=1-1", "=98-99", "fairlock 0.1.0 offers versions 98-99"),
            ("=priority", "=raft", "a raft node connected to a priority"),
            ("public=p:1", "public=", "invalid advertised address"),
            ("a:1,b:2", "b:2,a:1", "a:1,b:2 on a:1, b:2,a:1 on b:2"),
            ("node=b:2", "node=a:1", "another process is running as a:1"),
            ("to=a:1", "to=c:3", "server at c:3 has `node` set to a:1"),
            ("node=b:2", "node=x:9", "node x:9 is not in the peer list"),
        ] {
            let error = identify(&REQUEST.replace(from, to)).expect_err(to);
            assert!(error.to_string().contains(text), "{to}: {error}");
        }
    }

    #[test]
    fn raft_node_accepts_only_requests_for_itself() {
        // The request is from `a:1` to `b:1`.
        let request = PeerHandshake::raft("a:1", "b:1");
        assert_eq!(request.check_raft("b:1"), Ok(()));

        for relayed_to in ["a:1", "c:1"] {
            let error = request.check_raft(relayed_to);
            assert!(matches!(error, Err(HandshakeError::Misdirected { .. })));
        }
    }
}
