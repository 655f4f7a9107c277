//! One state machine for each kind of request.

pub(super) mod acquire;
pub(super) mod attach;
pub(super) mod cancel;
mod holder_check;
pub(super) mod query;
pub(super) mod release;
pub(super) mod renew;
