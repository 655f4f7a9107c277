//! What a node knows about its own port (Raft mode 16).
//!
//! Probes reuse their connections, so they do not show that a node has stopped accepting new ones.
//! The application [reports](crate::Host::port_state) the causes that it can observe itself, and
//! the peers' [dial checks](crate::dial_check) find a firewall.

/// The fault of a leader that no majority reaches. It can still commit on its own connections, but
/// clients use the same port as peers.
pub(crate) const CLOSED_PORT_FAULT: &str = "no majority of the voters can connect to this node";

/// Whether a node can accept new connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PortState {
    /// Why it accepts none.
    pub fault: Option<PortFault>,
    /// Whether its certificate is about to expire. A new leader must dial its followers, so a
    /// handoff must not depend on this node.
    pub expires_soon: bool,
    /// Whether connections have recently arrived faster than it accepted them. The kernel then
    /// drops some dials, as a firewall would.
    pub flooded: bool,
}

/// A reason for which a node accepts no new connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PortFault {
    /// Clients and peers reject its TLS certificate.
    CertificateExpired,
    /// It cannot open another socket.
    OutOfDescriptors,
}

impl PortFault {
    const ALL: [Self; 2] = [Self::CertificateExpired, Self::OutOfDescriptors];

    /// Returns the text for the status of this node and of its peers.
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Self::CertificateExpired => "the node's TLS certificate has expired",
            Self::OutOfDescriptors => "the node is out of file descriptors or memory",
        }
    }
}

/// Returns whether the `fault` of a status means that clients cannot connect to the node.
pub(crate) fn is_closed_by(fault: &str) -> bool {
    fault == CLOSED_PORT_FAULT || PortFault::ALL.map(PortFault::reason).contains(&fault)
}
