//! Formats text for terminals and messages.

mod escape;
mod redact;
mod table;

pub(crate) use escape::{ansi_c_quote, escape, key, line, name, sanitize, unescape, user};
pub(crate) use fairlock::__internal::format_duration as duration;
pub(crate) use redact::redact;
pub(crate) use table::{Overflow, TextTable};
