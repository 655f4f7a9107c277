//! The delivery of one request to the active node.
//!
//! Every operation has an [`exchange`], which asks the [`router`] for a connection and tracks the
//! replies. One of two policies decides when the request is sent again:
//!
//! | Policy | Resends | Requests |
//! |---|---|---|
//! | [`retry`] | After an attempt has failed | Acquires, attaches and queries |
//! | [`retransmit`] | Periodically, until any reply arrives | Releases, cancels and renewals |

pub(crate) mod errors;
pub(crate) mod exchange;
pub(crate) mod retransmit;
pub(crate) mod retry;
pub(crate) mod router;
