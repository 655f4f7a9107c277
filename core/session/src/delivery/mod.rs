//! The delivery of one request to the active node.
//!
//! Every operation has an [`exchange`], which asks the [`router`] for a connection and tracks the
//! replies. One of two policies decides when the request is sent again:
//!
//! | Policy | Resends | Requests |
//! |---|---|---|
//! | [`resend_on_failure`] | After an attempt has failed | Acquires, attaches and queries |
//! | [`resend_periodically`] | Until any reply arrives | Releases, cancels and renewals |

pub(crate) mod errors;
pub(crate) mod exchange;
pub(crate) mod resend_on_failure;
pub(crate) mod resend_periodically;
pub(crate) mod router;
