//! Copies bytes between a client and the active node, as the tokio driver's relay does.

use crate::context::Context;
use crate::coverage::Case;
use crate::network::{Host, Packet, Socket, resolve};
use crate::time::{Micros, NEVER, SECOND};
use fairlock_engine::io::RelayRequest;

/// How long one direction may continue after the other has ended.
const LINGER: Micros = 5 * SECOND;

/// The relay has ended, so both of its sockets must be closed.
pub(super) struct Ended;

/// One direction of a relay.
struct Pipe {
    from: Socket,
    to: Socket,
    unsent: Vec<u8>,
    /// Whether the sender has closed or reset its connection.
    is_at_eof: bool,
    /// Whether that has been passed on.
    is_done: bool,
}

impl Pipe {
    fn new(from: Socket, to: Socket, unsent: Vec<u8>) -> Self {
        Self {
            from,
            to,
            unsent,
            is_at_eof: false,
            is_done: false,
        }
    }

    /// Copies until a socket would block.
    fn copy(&mut self, cx: &mut Context) -> Result<(), Ended> {
        while !self.is_done {
            self.write(cx)?;
            if !self.unsent.is_empty() {
                break;
            }

            if self.is_at_eof {
                cx.network.shutdown(cx.now, self.to);
                self.is_done = true;
                break;
            }

            match cx.network.read(self.from) {
                None => break,
                Some(Packet::Data(data)) => self.unsent = data,
                Some(Packet::Fin) => self.is_at_eof = true,
                Some(Packet::Reset) if cx.network.is_closed_by_peer(self.from) => {
                    self.is_at_eof = true;
                }
                // The connection has timed out.
                Some(_) => return Err(Ended),
            }
        }
        Ok(())
    }

    fn write(&mut self, cx: &mut Context) -> Result<(), Ended> {
        if self.unsent.is_empty() {
            return Ok(());
        }

        if !cx.network.is_broken(self.to) {
            let len = cx.network.write(cx.now, self.to, &self.unsent);
            self.unsent.drain(..len);
        } else if cx.network.is_closed_by_peer(self.to) {
            self.unsent.clear();
        } else {
            return Err(Ended);
        }
        Ok(())
    }
}

/// A client's connection, and the one that its standby has opened for it.
pub(super) struct Relay {
    requests: Pipe,
    replies: Pipe,
    is_dialing: bool,
    /// When the dial times out, or the remaining direction is given up.
    deadline: Micros,
}

impl Relay {
    /// Starts to dial the active node. `is_at_eof` is whether the client has already half-closed.
    pub(super) fn start(
        cx: &mut Context,
        host: Host,
        client: Socket,
        is_at_eof: bool,
        request: RelayRequest,
    ) -> Self {
        let active = resolve(&request.active);
        let active = cx.network.connect_relay(cx.now, host, active);
        let dial_timeout = 2 * cx.plan.failure_timeout();

        Self {
            requests: Pipe {
                is_at_eof,
                ..Pipe::new(client, active, request.data)
            },
            replies: Pipe::new(active, client, Vec::new()),
            is_dialing: true,
            deadline: cx.now + dial_timeout,
        }
    }

    pub(super) fn has_socket(&self, socket: Socket) -> bool {
        socket == self.requests.from || socket == self.requests.to
    }

    pub(super) fn deadline(&self) -> Micros {
        self.deadline
    }

    /// Advances the dial, or copies what has arrived.
    pub(super) fn step(&mut self, cx: &mut Context) -> Result<(), Ended> {
        if self.is_dialing {
            self.poll_dial(cx)?;
        }

        if !self.is_dialing {
            self.requests.copy(cx)?;
            self.replies.copy(cx)?;
        }

        if self.requests.is_done || self.replies.is_done {
            self.deadline = self.deadline.min(cx.now + LINGER);
        }
        let is_done = self.requests.is_done && self.replies.is_done;
        if is_done || cx.now >= self.deadline {
            return Err(Ended);
        }
        Ok(())
    }

    fn poll_dial(&mut self, cx: &mut Context) -> Result<(), Ended> {
        match cx.network.read(self.replies.from) {
            None => {}
            Some(Packet::SynAck) => {
                cx.coverage.hit(Case::Relayed);
                self.is_dialing = false;
                self.deadline = NEVER;
            }
            Some(_) => return Err(Ended),
        }
        Ok(())
    }

    pub(super) fn close(self, cx: &mut Context) {
        cx.network.close(cx.now, self.requests.from);
        cx.network.close(cx.now, self.requests.to);
    }
}
