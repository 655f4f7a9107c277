//! The delivery of one request to the active node.
//!
//! Every operation has an [`exchange`], which asks the [`router`] for a connection and tracks the
//! replies. Timeouts, redirects and changes of connections become a [`Trigger`](exchange::Trigger).
//! The operation passes the trigger to its policy, which answers with a
//! [`Delivery`](exchange::Delivery): send the request, wait, or fail. There are two policies:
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
