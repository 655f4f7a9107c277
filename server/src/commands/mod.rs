//! The client commands that ask a server once: each takes its arguments, makes one call, and prints
//! what came of it, for people or as JSON.

mod acquire;
mod json;
mod look;
mod renew_release;
mod status;

pub(crate) use acquire::acquire;
pub(crate) use json::{Key, seconds, text};
pub(crate) use look::{inspect, locks, waiters};
pub(crate) use renew_release::{release, renew};
pub(crate) use status::status;
