//! The C API: `fairlock.h`, `libfairlock.so` and `libfairlock.a`.
//!
//! Each function validates its pointers, calls the `fairlock` crate and converts the result.
//! cbindgen copies the doc comments of public items into the header (see `tests/header.rs`), so
//! they are written for C programmers.
//!
//! # Safety
//!
//! The header requires each pointer argument to be NULL or valid. A handle is passed as a raw
//! pointer, rather than `Option<&T>`, wherever a callback or another thread may free it before the
//! function returns.

// The public items are a C API, whose safety contract is stated once in the header.
#![allow(
    unsafe_code,
    non_camel_case_types,
    unreachable_pub,
    clippy::missing_safety_doc
)]

mod args;
mod callback;
mod error;
mod log;
mod monitor;
mod options;
mod types;

// The header declares functions in the order of their modules. The blank lines keep rustfmt from
// sorting them.
mod client;

mod cancel;

mod acquire;
mod lock;
mod set;

mod election;

mod admin;
mod fence;
mod result;
mod server;

use std::ffi::c_char;

/// Returns the version of the library as a static string, such as "0.1.0".
#[unsafe(no_mangle)]
pub extern "C" fn fairlock_version() -> *const c_char {
    concat!(env!("CARGO_PKG_VERSION"), "\0").as_ptr().cast()
}
