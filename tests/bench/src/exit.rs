//! The part of the `fairlock` command's `exit` module that the shared workloads use.

use std::fmt::Display;

const FAILED: u8 = 1;
pub(crate) const UNREACHABLE: u8 = 69;
pub(crate) const LOST: u8 = 74;
const REFUSED: u8 = 77;

#[derive(Clone)]
pub(crate) struct Failure {
    pub(crate) code: u8,
    pub(crate) message: String,
}

impl Failure {
    pub(crate) fn new(code: u8, message: impl Display) -> Failure {
        let message = message.to_string();
        Failure { code, message }
    }

    pub(crate) fn refused(_code: &str, message: impl Display) -> Failure {
        Failure::new(REFUSED, message)
    }

    pub(crate) fn other(message: impl Display) -> Failure {
        Failure::new(FAILED, message)
    }
}
