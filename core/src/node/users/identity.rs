//! Identifiers derived from a user's name.
//!
//! They are journaled and replicated, so changing a derivation changes both formats.

use crate::engine::UserId;
use crate::protocol::ClientId;
use blake2::{Blake2s256, Digest};
use std::num::NonZeroU64;

/// Hashes the name, so that nodes agree on the id regardless of the order of their users files.
pub(super) fn user_id(name: &str) -> UserId {
    let hash = u64::from_le_bytes(truncated_hash(name.as_bytes()));
    UserId(NonZeroU64::new(hash).unwrap_or(NonZeroU64::MIN))
}

/// Maps a client-chosen id into the user's own namespace.
///
/// The engine matches retries, cancellations and deduplication entries by client id. It only sees
/// the mapped id, so sending another user's id gives no access to that user's requests.
pub(crate) fn scoped_client_id(user: UserId, client: ClientId) -> ClientId {
    let input = [&user.0.get().to_le_bytes()[..], &client.0].concat();
    ClientId(truncated_hash(&input))
}

fn truncated_hash<const N: usize>(input: &[u8]) -> [u8; N] {
    let hash = Blake2s256::digest(input);
    std::array::from_fn(|index| hash[index])
}
