//! Hashes a world so that states with the same future are equal, and an idle cluster is a cycle.
//!
//! The search stores only these 64-bit hashes. A collision would make it skip a state, but could
//! not make it report a false violation.

use super::world::{Packet, World, id};
use crate::cluster::NodeId;
use crate::priority::election::normalize::{Normalize, Normalizer};
use crate::priority::message::{ElectionMessage, HandoffStep};
use std::hash::{Hash, Hasher};

/// The initial state of the hash, which is arbitrary: the first 64 bits of the fraction of π.
const SEED: u64 = 0x243f_6a88_85a3_08d3;
/// 2⁶⁴ divided by the golden ratio.
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// A packet in flight, or a term write if `from` equals `to`. These sort from oldest to newest.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct PendingIo {
    sequence: u32,
    from: usize,
    to: usize,
}

/// Hashes `world` together with `extra`, such as the remaining budget.
///
/// `ordered` includes the global order of packets and writes, which matters if the search limits
/// reordering.
pub(super) fn fingerprint(world: &World, ordered: bool, extra: impl Hash) -> u64 {
    let mut hasher = WordHasher(SEED);
    let stable_for = world.stable_since.map(|since| world.now.since(since));
    (extra, &world.hosts, world.split_allowed, stable_for).hash(&mut hasher);

    let last_round = |index| {
        world
            .node(index)
            .map_or(0, |node| node.election.cx.last_round)
    };
    let last_rounds: Vec<u64> = (0..world.nodes.len()).map(last_round).collect();

    // Sequence numbers grow forever, so they are left out of the hash, and only collected here.
    let mut pending = Vec::new();
    for from in 0..world.nodes.len() {
        let normalizer = Normalizer {
            now: world.now,
            timing: world.timing,
            own: id(from),
            last_rounds: &last_rounds,
        };

        // Hash a copy of the node, with relative times and rounds.
        let mut node = world.node(from).cloned();
        if let Some(node) = &mut node {
            node.election.normalize(&normalizer);
            normalizer.deadlines(&mut node.sync_retry);
            normalizer.ages(&mut node.paused_at, world.timing.failure_timeout);
            normalizer.ages(&mut node.rejected_at, world.timing.discovery_timeout);
            for write in &mut node.writes {
                pending.push(PendingIo {
                    sequence: write.sequence,
                    from,
                    to: from,
                });
                write.sequence = 0;
            }
        }
        node.hash(&mut hasher);

        // Hash its links, with relative rounds in the packets.
        for to in world.others(from) {
            let link = world.link(from, to);
            (link.state, link.packets.len()).hash(&mut hasher);
            for in_flight in &link.packets {
                let sequence = in_flight.sequence;
                let mut packet = in_flight.packet;
                if let Packet::Election(message) = &mut packet {
                    normalize_round(message, id(to), &normalizer);
                }
                packet.hash(&mut hasher);
                pending.push(PendingIo { sequence, from, to });
            }
        }
    }

    if ordered {
        pending.sort_unstable();
        for PendingIo { from, to, .. } in pending {
            (from, to).hash(&mut hasher);
        }
    }

    hasher.finish()
}

/// Makes the round in `message` relative to the node that issued it. That is the receiver for an
/// answer, and the sender for a request.
fn normalize_round(message: &mut ElectionMessage, receiver: NodeId, n: &Normalizer<'_>) {
    match message {
        ElectionMessage::Heartbeat(_) => {}
        ElectionMessage::IndirectProbe(probe) | ElectionMessage::IndirectReply(probe) => {
            n.round(probe.origin, &mut probe.round)
        }
        ElectionMessage::Reply { round }
        | ElectionMessage::Handoff {
            round,
            step: HandoffStep::Ready | HandoffStep::Done,
        } => n.round(receiver, round),
        ElectionMessage::Probe { round }
        | ElectionMessage::CatchUpRequest { round, .. }
        | ElectionMessage::Handoff { round, .. } => n.round(n.own, round),
    }
}

/// A folded-multiply hash with one round per integer, because hashing dominates the search.
struct WordHasher(u64);

impl Hasher for WordHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.write_u8(byte);
        }
    }

    #[inline]
    fn write_u8(&mut self, word: u8) {
        self.write_u64(word.into());
    }

    #[inline]
    fn write_u32(&mut self, word: u32) {
        self.write_u64(word.into());
    }

    #[inline]
    fn write_usize(&mut self, word: usize) {
        self.write_u64(word as u64);
    }

    #[inline]
    fn write_u64(&mut self, word: u64) {
        let product = u128::from(self.0 ^ word).wrapping_mul(MULTIPLIER.into());
        let folded = (product >> 64) as u64 ^ product as u64;

        // The product is zero if the word equals the state. The addend is never zero, so the hash
        // does not then get stuck at zero.
        self.0 = folded.wrapping_add(word.rotate_left(32) | 1);
    }
}
