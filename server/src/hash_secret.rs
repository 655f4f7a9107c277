//! `fairlock hash-secret`: hashes a password from standard input for the users file.

use crate::exit::{self, Failure};
use crate::sys::{signal::SIGINT, terminal::RawMode};
use fairlock::__internal::BYTE_ORDER_MARK;
use fairlock::__internal::protocol::limits;
use fairlock::__internal::server::hash_secret;
use std::io::{self, IsTerminal, Read, Stdin, Write};

/// Leaves room for a one-byte user name and the colon in `user:password`.
const MAX_PASSWORD_BYTES: usize = limits::SECRET_BYTES - 2;

const CTRL_C: u8 = 0x03;
const CTRL_D: u8 = 0x04;
const CTRL_U: u8 = 0x15;
const BACKSPACE: u8 = 0x08;
const DELETE: u8 = 0x7f;

pub(crate) fn run() -> Result<u8, Failure> {
    let input = io::stdin();
    let secret = if input.is_terminal() {
        prompt_and_confirm(&input)?
    } else {
        read(&input)?
    };
    if !(1..=MAX_PASSWORD_BYTES).contains(&secret.len()) {
        return Err(Failure::usage(format_args!(
            "password must be 1 to {MAX_PASSWORD_BYTES} bytes long"
        )));
    }

    // No client could send these passwords from a secret file.
    let text = str::from_utf8(&secret).map_err(|_| Failure::usage("password must be UTF-8"))?;
    if text.contains('\n') {
        return Err(Failure::usage("password must be a single line"));
    }
    if text.contains(BYTE_ORDER_MARK) {
        return Err(Failure::usage("password contains a byte order mark"));
    }

    let hash = hash_secret(&secret).map_err(hash_error)?;
    writeln!(io::stdout(), "secret_hash = \"{hash}\"")?;
    Ok(exit::OK)
}

fn hash_error(error: io::Error) -> Failure {
    match error.kind() {
        io::ErrorKind::InvalidInput => Failure::usage(format_args!("password {error}")),
        _ => Failure::other(format_args!("cannot hash the password: {error}")),
    }
}

fn read_error(error: io::Error) -> Failure {
    Failure::other(format_args!("cannot read the password: {error}"))
}

/// Reads to the end of input, ignoring one trailing newline.
fn read(input: &Stdin) -> Result<Vec<u8>, Failure> {
    let mut secret = Vec::new();
    // Allow for CRLF, plus one byte to detect oversized input.
    let limit = MAX_PASSWORD_BYTES as u64 + 3;
    input
        .lock()
        .take(limit)
        .read_to_end(&mut secret)
        .map_err(read_error)?;

    if secret.ends_with(b"\n") {
        secret.pop();
        if secret.ends_with(b"\r") {
            secret.pop();
        }
    }
    Ok(secret)
}

/// Prompts for the password twice. Echo stays off from before the first prompt until after the
/// second, so that input that arrives immediately is not shown either.
fn prompt_and_confirm(input: &Stdin) -> Result<Vec<u8>, Failure> {
    let raw_mode = RawMode::new(input).map_err(read_error)?;
    let secret = prompt_line(input, "Password: ")?;
    let confirmation = prompt_line(input, "Confirm password: ")?;
    drop(raw_mode);

    if secret != confirmation {
        return Err(Failure::usage("passwords do not match"));
    }
    Ok(secret)
}

/// Reads one line in raw mode, with basic line editing.
fn prompt_line(input: &Stdin, prompt: &str) -> Result<Vec<u8>, Failure> {
    show(prompt);

    let mut line = Vec::new();
    for byte in input.lock().bytes() {
        match byte.map_err(read_error)? {
            b'\r' | b'\n' | CTRL_D => break,
            CTRL_C => {
                show("\n");
                return Err(Failure::signal(SIGINT));
            }
            BACKSPACE | DELETE => pop_character(&mut line),
            CTRL_U => line.clear(),
            byte => line.push(byte),
        }
    }

    show("\n");
    Ok(line)
}

/// Removes the last UTF-8 sequence.
fn pop_character(line: &mut Vec<u8>) {
    while let Some(byte) = line.pop() {
        let is_continuation = byte & 0xC0 == 0x80;
        if !is_continuation {
            break;
        }
    }
}

/// Writes to standard error, ignoring errors.
fn show(text: &str) {
    let mut out = io::stderr();
    let _ = out.write_all(text.as_bytes());
    let _ = out.flush();
}
