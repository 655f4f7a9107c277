//! One state machine for each kind of request.

pub(super) mod acquire;
pub(super) mod attach;
pub(super) mod cancel;
pub(super) mod query;
pub(super) mod release;
pub(super) mod renew;
