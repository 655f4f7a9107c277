//! Platform-specific code, and all of the client's `unsafe` code.

#![allow(unsafe_code)]

pub(crate) mod clock;
pub(crate) mod fork;
#[cfg(feature = "tls")]
pub(crate) mod fs;
pub(crate) mod socket;
pub(crate) mod thread;
