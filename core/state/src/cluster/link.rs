//! The connections to one peer.
//!
//! Each node sends frames on the connection that it dialed and receives them on the one that it
//! accepted. A new connection replaces the old one only after its handshake, so redialing a healthy
//! peer does not look like a failure.

use super::config::ClusterConfig;
use super::election::LinkEvent;
use super::frame::Frame;
use super::handshake::{self, HandshakeError, PeerHandshake};
use super::io::{DialError, LinkId, Output, Rejection};
use super::membership::NodeId;
use super::outbox::Outbox;
use crate::log_rate_limited;
use crate::time::Time;
use bytes::{Bytes, BytesMut};
use fairlock_protocol::{ErrorCode, Millis, Reply, split_line};
use std::collections::VecDeque;

/// Checks an inbound handshake and returns it with the sender's id.
pub(super) fn authenticate<'a>(
    config: &ClusterConfig,
    line: &'a [u8],
) -> Result<(NodeId, PeerHandshake<'a>), Rejection> {
    let reject = |code, text: &str| Rejection {
        code,
        text: text.to_owned(),
    };
    let invalid = |error: HandshakeError| reject(error.code(), &error.to_string());
    if config.membership.peers().next().is_none() {
        return Err(reject(ErrorCode::Syntax, "this node has no peers"));
    }
    let handshake = PeerHandshake::parse(line).map_err(invalid)?;
    // The secret comes first, because later errors reveal the peer list.
    if let Some(secret) = &config.secret
        && !handshake
            .secret
            .is_some_and(|given| secret.matches(&given.decode()))
    {
        return Err(reject(ErrorCode::Auth, "wrong or missing cluster secret"));
    }
    Ok((
        handshake.identify(&config.membership).map_err(invalid)?,
        handshake,
    ))
}

/// Something that the cluster must handle, in order.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Incoming {
    Event(LinkEvent),
    /// The peer has switched to a new connection. Frames on its previous one may be lost.
    Reconnected,
    Frame(Frame),
}

struct Dial {
    id: LinkId,
    deadline: Time,
    reply: Vec<u8>,
}

struct Inbound {
    id: LinkId,
    buffer: BytesMut,
    in_use: bool,
}

pub(super) struct Link {
    address: String,
    client_address: String,
    handshake: Bytes,
    timeout: Millis,
    last_id: LinkId,
    dial: Option<Dial>,
    outbound: Option<(LinkId, Outbox)>,
    inbound: Option<Inbound>,
    /// The failure that was logged last, so that retries do not repeat it.
    last_error: Option<String>,
    incoming: VecDeque<Incoming>,
    outputs: VecDeque<Output>,
}

impl Link {
    pub(super) fn new(config: &ClusterConfig, peer: NodeId) -> Self {
        let address = config.membership.address(peer).unwrap_or_default();
        Self {
            address: address.to_owned(),
            client_address: address.to_owned(),
            handshake: config.handshake_line().into(),
            timeout: config.timing.failure_timeout,
            last_id: LinkId { peer, serial: 0 },
            dial: None,
            outbound: None,
            inbound: None,
            last_error: None,
            incoming: VecDeque::new(),
            outputs: VecDeque::new(),
        }
    }

    pub(super) fn client_address(&self) -> &str {
        &self.client_address
    }

    pub(super) fn outbox(&mut self) -> Option<&mut Outbox> {
        self.outbound.as_mut().map(|(_, outbox)| outbox)
    }

    /// Starts a dial unless one is in progress.
    pub(super) fn dial(&mut self, now: Time) {
        if self.dial.is_none() {
            let id = self.next_id();
            // One timeout each for TCP and TLS.
            let deadline = now.after(self.timeout).after(self.timeout);
            self.dial = Some(Dial {
                id,
                deadline,
                reply: Vec::new(),
            });
            self.outputs.push_back(Output::Dial {
                link: id,
                address: self.address.clone(),
            });
        }
    }

    pub(super) fn connected(&mut self, now: Time, link: LinkId) {
        if let Some(dial) = self.dial.as_mut().filter(|dial| dial.id == link) {
            dial.deadline = now.after(self.timeout);
            self.outputs.push_back(Output::Send {
                link,
                data: self.handshake.clone(),
            });
        }
    }

    pub(super) fn dial_failed(&mut self, now: Time, id: LinkId, error: DialError) {
        if self.dial.take_if(|dial| dial.id == id).is_none() {
            return self.lost(now, id, "closed by peer");
        }
        let (event, reason) = match &error {
            DialError::Refused => {
                // The process is gone, even if its old connection still looks open. This is not
                // logged, because it usually means that the peer has not started yet.
                self.replace_outbound(None);
                return self.incoming.push_back(Incoming::Event(LinkEvent::Refused));
            }
            DialError::Aborted => (
                Some(LinkEvent::HandshakeAborted),
                "connection closed during handshake",
            ),
            DialError::TimedOut => (None, "timed out"),
            DialError::Unresolved(reason) => (None, reason.as_str()),
            DialError::Rejected(reason) => (Some(LinkEvent::Rejected), reason.as_str()),
        };
        self.incoming.extend(event.map(Incoming::Event));
        let unspecific = matches!(error, DialError::Aborted | DialError::TimedOut);
        if self
            .last_error
            .as_ref()
            .is_some_and(|last| unspecific || last == reason)
        {
            return;
        }
        self.last_error = Some(reason.to_owned());
        if event == Some(LinkEvent::Rejected) {
            log_rate_limited!(now, error, peer = %self.address, reason, "peer rejected this node");
        } else {
            log_rate_limited!(now, warn, peer = %self.address, reason, "cannot connect to peer");
        }
    }

    /// Adopts an authenticated inbound connection. `local` is this node's peer list.
    pub(super) fn accept(
        &mut self,
        now: Time,
        handshake: &PeerHandshake<'_>,
        local: &str,
    ) -> LinkId {
        let id = self.next_id();
        let inbound = Inbound {
            id,
            buffer: BytesMut::new(),
            in_use: false,
        };
        if let Some(previous) = self.inbound.replace(inbound) {
            self.outputs.push_back(Output::Close(previous.id));
        } else if handshake.list != local {
            let (peer, remote) = (handshake.node, handshake.list);
            log_rate_limited!(now, warn, peer, local, remote, "peer lists differ");
        }
        handshake.public.clone_into(&mut self.client_address);
        self.outputs.push_back(Output::Send {
            link: id,
            data: handshake::ACK.into(),
        });
        id
    }

    /// Handles received bytes and returns whether they belong to frames.
    pub(super) fn received(&mut self, now: Time, id: LinkId, data: &[u8]) -> bool {
        if let Some(inbound) = self.inbound.as_mut().filter(|inbound| inbound.id == id) {
            inbound.buffer.extend_from_slice(data);
            if !data.is_empty() && !std::mem::replace(&mut inbound.in_use, true) {
                self.incoming.push_back(Incoming::Reconnected);
            }
            return true;
        }
        if let Some(dial) = self.dial.as_mut().filter(|dial| dial.id == id) {
            dial.reply.extend_from_slice(data);
            match parse_reply(&dial.reply) {
                Some(Ok(())) => self.established(now, id),
                Some(Err(error)) => self.abort_dial(now, id, error),
                None => {}
            }
        } else if self.outbound.as_ref().is_some_and(|(own, _)| *own == id) {
            self.close(now, id, "unexpected data on outbound peer connection");
        }
        false
    }

    pub(super) fn sent(&mut self, id: LinkId, len: usize) {
        if let Some((_, outbox)) = self.outbound.as_mut().filter(|(own, _)| *own == id) {
            outbox.sent(len);
        }
    }

    pub(super) fn closed(&mut self, now: Time, id: LinkId) {
        self.dial_failed(now, id, DialError::Aborted);
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        self.dial.as_ref().map(|dial| dial.deadline)
    }

    pub(super) fn handle_timeout(&mut self, now: Time) {
        if let Some(dial) = self.dial.as_ref().filter(|dial| dial.deadline <= now) {
            self.abort_dial(now, dial.id, DialError::TimedOut);
        }
    }

    /// Returns the next event or frame. An invalid frame or a stalled outbox closes the connection.
    pub(super) fn poll_incoming(&mut self, now: Time, max_frame: usize) -> Option<Incoming> {
        if let Some((id, _)) = self
            .outbound
            .as_ref()
            .filter(|(_, outbox)| outbox.is_stalled())
        {
            self.close(now, *id, "peer is not reading");
        }
        if self.incoming.is_empty() {
            let inbound = self.inbound.as_mut()?;
            let id = inbound.id;
            match Frame::decode(&mut inbound.buffer, max_frame) {
                Ok(frame) => return frame.map(Incoming::Frame),
                Err(error) => self.close(now, id, &error.to_string()),
            }
        }
        self.incoming.pop_front()
    }

    /// Returns the next output. All queued frames become one write.
    pub(super) fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front().or_else(|| {
            let (link, outbox) = self.outbound.as_mut()?;
            Some(Output::Send {
                link: *link,
                data: outbox.take()?,
            })
        })
    }

    fn next_id(&mut self) -> LinkId {
        self.last_id.serial += 1;
        self.last_id
    }

    fn established(&mut self, now: Time, id: LinkId) {
        if self.last_error.take().is_some() {
            log_rate_limited!(now, info, peer = %self.address, "peer connection restored");
        }
        self.dial = None;
        self.replace_outbound(Some((id, Outbox::default())));
        self.incoming
            .push_back(Incoming::Event(LinkEvent::Connected));
    }

    fn replace_outbound(&mut self, outbound: Option<(LinkId, Outbox)>) {
        if let Some((previous, _)) = std::mem::replace(&mut self.outbound, outbound) {
            self.outputs.push_back(Output::Close(previous));
        }
    }

    fn abort_dial(&mut self, now: Time, id: LinkId, error: DialError) {
        self.outputs.push_back(Output::Close(id));
        self.dial_failed(now, id, error);
    }

    fn close(&mut self, now: Time, id: LinkId, reason: &str) {
        self.outputs.push_back(Output::Close(id));
        self.lost(now, id, reason);
    }

    fn lost(&mut self, now: Time, id: LinkId, reason: &str) {
        let event = if self.inbound.take_if(|inbound| inbound.id == id).is_some() {
            LinkEvent::InboundClosed
        } else if self.outbound.take_if(|(own, _)| *own == id).is_some() {
            LinkEvent::OutboundClosed
        } else {
            return;
        };
        self.incoming.push_back(Incoming::Event(event));
        if self.last_error.is_none() {
            log_rate_limited!(now, warn, peer = %self.address, reason, "peer connection lost");
            self.last_error = Some(reason.to_owned());
        }
    }
}

/// Parses the reply to a handshake, or returns `None` if it is incomplete.
fn parse_reply(input: &[u8]) -> Option<Result<(), DialError>> {
    let reply = match split_line(input).transpose()? {
        Ok((line, _)) if handshake::is_ack(line) => return Some(Ok(())),
        Ok((line, _)) => Reply::parse(line),
        Err(_) => None,
    };
    Some(Err(match reply {
        Some(Reply::Error { text, .. }) => DialError::Rejected(text.to_owned()),
        _ => DialError::Unresolved("not a fairlock server".to_owned()),
    }))
}
