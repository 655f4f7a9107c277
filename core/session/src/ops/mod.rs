//! One state machine for each kind of request.
//!
//! [`operation`] defines their interface, and [`scheduler`] stores them until they finish.

pub(super) mod acquire;
pub(super) mod attach;
pub(super) mod cancel;
mod chain;
pub(super) mod evict;
mod holder_check;
pub(super) mod operation;
pub(super) mod query;
pub(super) mod release;
pub(super) mod renew;
pub(super) mod scheduler;
