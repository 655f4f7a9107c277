package io.fairlock;

/** Why a lock was lost. See "Leases" in docs/semantics.md. */
public enum LostReason {
  /** The lease was not renewed, and at most an eighth of it remains. */
  EXPIRED,
  /** No server confirmed a renewal in time. */
  UNCONFIRMED,
  /**
   * The server or the fence rejects the token, as after an eviction, a forced release or a split
   * brain. The key may stay held until the lock is released.
   */
  TAKEN,
  /** The client of a leader was closed. The key stays held until the leader resigns. */
  CLOSED
}
