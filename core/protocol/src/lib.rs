//! The fairlock wire protocol, shared by the server and the clients.
//!
//! This crate is an implementation detail of `fairlock`, which applications should use instead.
//!
//! Each message is one line of space-separated fields, as specified in `docs/protocol.md`. The
//! crate performs no I/O. Parsing never allocates: a [`Request`] or [`Reply`] borrows from its
//! line.
//!
//! # Examples
//!
//! ```
//! use bytes::BytesMut;
//! use fairlock_protocol::{Reply, Request, Token, take_line};
//!
//! let mut input = BytesMut::from("A order:42 30 5 #1\nP");
//! let mut output = BytesMut::new();
//! while let Some(line) = take_line(&mut input)? {
//!     if let Ok(Request::Acquire { key, tag, .. }) = Request::parse(&line) {
//!         let token = Token::new(7).unwrap();
//!         Reply::Granted { key, token, tag }.encode(&mut output);
//!     }
//! }
//! assert_eq!(output, "A order:42 7 #1\n");
//! assert_eq!(input, "P"); // An incomplete line stays in the buffer.
//! # Ok::<(), fairlock_protocol::LineTooLong>(())
//! ```

#![forbid(unsafe_code)]

mod codec;
mod error_code;
mod escape;
mod grant;
mod id;
mod key;
pub mod limits;
mod member;
mod mode;
mod opcode;
mod reply;
mod request;
mod role;
#[cfg(feature = "serde")]
mod serde_impls;
#[cfg(test)]
mod tests;
mod time;
mod token;
mod value;

pub use codec::{LineTooLong, split_line, take_line};
pub use error_code::ErrorCode;
pub use escape::{EscapeError, EscapedText};
pub use grant::{EvictionCause, GrantState};
pub use id::{ClientId, ClusterId, Tag};
pub use key::{EchoedKey, Key, KeyRef, NameRef, Prefix, SecretRef, is_user_name};
pub use member::{MemberChange, MemberHealth, MemberRole, is_member_address};
pub use mode::{Mode, Permits};
pub use opcode::Opcode;
pub use reply::{AddressList, HelloReply, Holder, LeaderRef, Reply, StatusReply};
pub use request::{Hello, ParseError, Request};
pub use role::Role;
pub use time::{Millis, Wait};
pub use token::Token;
pub use value::{Value, ValueRef};
