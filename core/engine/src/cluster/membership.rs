//! The cluster's nodes, in priority order.

use fairlock_protocol::limits;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The maximum cluster size. A token has four bits for the node id.
pub const MAX_NODES: usize = 16;

/// A node's index in the peer list. A lower id has a higher priority.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct NodeId(pub u8);

impl NodeId {
    /// Returns the id as an index.
    pub const fn index(self) -> usize {
        self.0 as usize
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A bit set of nodes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct NodeSet(u16);

impl NodeSet {
    pub(crate) fn insert(&mut self, id: NodeId) {
        self.0 |= 1 << id.0;
    }

    pub(crate) fn remove(&mut self, id: NodeId) {
        self.0 &= !(1 << id.0);
    }

    pub(crate) fn contains(self, id: NodeId) -> bool {
        self.0 & (1 << id.0) != 0
    }
}

/// An invalid peer list.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MembershipError {
    /// The list has no entries.
    #[error("the peer list is empty")]
    Empty,
    /// The list has more than [`MAX_NODES`] entries.
    #[error("{0} peers listed, at most {MAX_NODES} are supported")]
    TooMany(usize),
    /// An address is listed more than once.
    #[error("{0} appears twice in the peer list")]
    Duplicate(String),
    /// The node's own address is missing.
    #[error("node {0} is not in the peer list")]
    NotListed(String),
    /// An entry is neither `host:port` nor `-`.
    #[error("peer {0:?} is not an address (host:port)")]
    InvalidAddress(String),
}

/// The peer list and this node's place in it. Displays as a comma-separated list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Membership {
    /// The addresses by node id, with `None` for a removed node.
    addresses: Vec<Option<Box<str>>>,
    own: NodeId,
}

impl Membership {
    /// Parses a peer list. `-` stands for a removed node, so that later nodes keep their ids.
    ///
    /// # Errors
    /// Fails if the list is malformed or does not contain `own`.
    pub fn new<'a>(
        list: impl IntoIterator<Item = &'a str>,
        own: &str,
    ) -> Result<Self, MembershipError> {
        let mut membership = Self {
            addresses: Vec::new(),
            own: NodeId(0),
        };
        for entry in list {
            if entry == "-" {
                membership.addresses.push(None);
            } else if !is_address(entry) {
                return Err(MembershipError::InvalidAddress(entry.to_owned()));
            } else if membership.find(entry).is_some() {
                return Err(MembershipError::Duplicate(entry.to_owned()));
            } else {
                membership.addresses.push(Some(entry.into()));
            }
        }

        match membership.id_count() {
            0 => return Err(MembershipError::Empty),
            1..=MAX_NODES => {}
            count => return Err(MembershipError::TooMany(count)),
        }

        membership.own = membership
            .find(own)
            .ok_or_else(|| MembershipError::NotListed(own.to_owned()))?;
        Ok(membership)
    }

    /// Creates a cluster of one node.
    pub fn single(own: &str) -> Self {
        Self {
            addresses: vec![Some(own.into())],
            own: NodeId(0),
        }
    }

    /// Returns this node's id.
    pub fn own_id(&self) -> NodeId {
        self.own
    }

    /// Returns this node's entry.
    pub fn own_address(&self) -> &str {
        self.address(self.own).unwrap_or_default()
    }

    /// Returns a node's address, or `None` if it is unknown or was removed.
    pub fn address(&self, id: NodeId) -> Option<&str> {
        self.addresses.get(id.index())?.as_deref()
    }

    /// Returns the length of the list, including removed nodes.
    pub fn id_count(&self) -> usize {
        self.addresses.len()
    }

    /// Returns the id of the node with this address.
    pub fn find(&self, address: &str) -> Option<NodeId> {
        let index = self
            .addresses
            .iter()
            .position(|entry| entry.as_deref() == Some(address))?;
        Some(NodeId(index as u8))
    }

    /// Returns the other nodes, highest priority first.
    pub fn peers(&self) -> impl Iterator<Item = NodeId> + '_ {
        (0..self.id_count() as u8)
            .map(NodeId)
            .filter(|id| *id != self.own && self.address(*id).is_some())
    }

    /// Returns whether this node may connect to the node whose list is `other` (Clustering 16).
    ///
    /// Their lists can differ during a rolling change, but must agree on the ids of these two nodes
    /// and on the order of all common entries.
    pub fn is_compatible(&self, other: &Self) -> bool {
        let same_entry = |id| self.address(id) == other.address(id);
        same_entry(self.own)
            && same_entry(other.own)
            && self.shared_with(other).eq(other.shared_with(self))
    }

    /// Returns the addresses that `other` lists too, in this list's order.
    fn shared_with<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a str> {
        self.addresses
            .iter()
            .filter_map(Option::as_deref)
            .filter(|address| other.find(address).is_some())
    }
}

impl fmt::Display for Membership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self
            .addresses
            .iter()
            .map(|entry| entry.as_deref().unwrap_or("-"));
        f.write_str(&entries.collect::<Vec<_>>().join(","))
    }
}

/// Returns whether `text` is a `host:port` that can be part of a comma-separated list.
fn is_address(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else {
        return false;
    };

    let is_listable = text.len() <= limits::ADDRESS_BYTES
        && text
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && byte != b',');
    is_listable && !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(list: &str, own: &str) -> Result<Membership, MembershipError> {
        Membership::new(list.split(','), own)
    }

    #[test]
    fn rejects_invalid_lists() {
        let many: Vec<String> = (1..=17).map(|port| format!("a:{port}")).collect();
        for (list, own, expected) in [
            ("a:1,b:2", "c:3", MembershipError::NotListed("c:3".into())),
            ("a:1,a:1", "a:1", MembershipError::Duplicate("a:1".into())),
            (
                "a:1,,b:2",
                "a:1",
                MembershipError::InvalidAddress(String::new()),
            ),
            ("a", "a", MembershipError::InvalidAddress("a".into())),
            ("a:0", "a:0", MembershipError::InvalidAddress("a:0".into())),
            (
                "a:99999",
                "a:99999",
                MembershipError::InvalidAddress("a:99999".into()),
            ),
            ("-", "-", MembershipError::NotListed("-".into())),
            (&many.join(","), "a:1", MembershipError::TooMany(17)),
        ] {
            assert_eq!(parse(list, own), Err(expected), "{list}");
        }

        assert_eq!(Membership::new([], "a:1"), Err(MembershipError::Empty));
    }

    #[test]
    fn placeholder_preserves_ids() {
        let cluster = parse("a:1,-,c:3", "c:3").expect("valid list");

        assert_eq!(cluster.own_id(), NodeId(2));
        assert_eq!(cluster.peers().collect::<Vec<_>>(), [NodeId(0)]);
        assert_eq!(cluster.to_string(), "a:1,-,c:3");
    }

    #[test]
    fn compatibility_needs_same_ids_and_order() {
        let ours = parse("a:1,b:2,c:3", "a:1").expect("valid list");

        for (theirs, agree) in [
            ("a:1,b:2,c:3", true),
            ("a:1,b:2,c:3,d:4", true),
            ("a:1,b:2", true),
            ("a:1,b:2,-,d:4", true),
            ("a:1,c:3,b:2", false),
            ("b:2,a:1,c:3", false),
            ("b:2,c:3", false),
            ("x:9,b:2,c:3", false),
        ] {
            let theirs = parse(theirs, "b:2").expect("valid list");
            assert_eq!(ours.is_compatible(&theirs), agree, "{theirs:?}");
            assert_eq!(theirs.is_compatible(&ours), agree, "{theirs:?}");
        }

        // A removed node's position may be reused, as `e:5` does here.
        let ours = parse("a:1,b:2,-,d:4", "a:1").expect("valid list");
        let reuses_position = parse("a:1,b:2,e:5,-", "b:2").expect("valid list");
        assert!(ours.is_compatible(&reuses_position));
    }
}
