//! The data directory, and the order of fencing tokens across restarts.
//!
//! The lines are those of `docs/protocol.md`: `A key lease wait` acquires a lock, and the hello
//! `H 1 seen=token` reports the highest token that a client has received.

use crate::nodes::server;
use fairlock::{Server, ServerError};
use fairlock_test_support::{RawClient, TIMEOUT, TempDir, token};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Instant;

/// A token's term is in its upper half. Terms follow the seconds of the wall clock.
const TERM_SHIFT: u32 = 32;

fn term(token: u64) -> u64 {
    token >> TERM_SHIFT
}

fn start(dir: &Path) -> Result<Server, ServerError> {
    let builder = Server::builder().listen("127.0.0.1:0");
    builder.data_dir(dir).start_blocking()
}

#[test]
fn tokens_increase_across_restarts() {
    // Restarts within one second move the term ahead of the wall clock.
    const RESTARTS: u32 = 6;

    let dir = TempDir::new("increase");
    let mut last = 0;
    for round in 0..RESTARTS {
        let server = start(dir.path()).expect("start server");
        let mut client = RawClient::connect(server.address());
        let token = client.acquire(&format!("A k{round} 30 5"));
        assert!(term(token) > term(last), "{token} after {last}");
        last = client.acquire(&format!("A l{round} 30 5"));
        drop(client);

        // Alternate between a crash and a graceful shutdown.
        if round % 2 == 0 {
            server.kill().expect("kill server");
        } else {
            server.stop_blocking().expect("stop server");
        }
    }
}

#[test]
fn cluster_id_lasts_as_long_as_the_data_directory() {
    let dir = TempDir::new("cluster-id");
    let id = || {
        let server = start(dir.path()).expect("start server");
        let id = RawClient::connect(server.address()).cluster_id();
        server.stop_blocking().expect("stop server");
        id
    };

    let first = id();
    assert_eq!(id(), first);
    fs::remove_dir_all(dir.path()).expect("remove data directory");
    assert_ne!(id(), first);
}

#[test]
fn ephemeral_tokens_increase_within_a_second() {
    // A restart normally takes milliseconds, so several of them fall within one second.
    const RESTARTS: u32 = 5;

    let mut last = 0;
    for _ in 0..RESTARTS {
        let server = server();
        let token = RawClient::connect(server.address()).acquire("A k 30 5");
        assert!(token > last, "{token} after {last}");
        last = token;
    }
}

#[test]
fn corrupt_term_file_is_rejected() {
    let dir = TempDir::new("corrupt");
    drop(start(dir.path()).expect("start server"));
    let path = dir.join("term");
    let good = fs::read_to_string(&path).expect("read term file");
    assert!(good.starts_with("fairlock term file"), "{good}");

    // Each damaged file fails the startup, and is left as it is.
    let mut flipped = good.clone().into_bytes();
    flipped[good.len() / 2] ^= 1;
    let flipped = String::from_utf8(flipped).expect("ASCII");
    for content in [
        "",
        &good[..good.len() - 1],
        &flipped,
        // Well-formed, but with a wrong checksum.
        "fairlock term file, version 1\nterm 5\ncheck 00000000\n",
        "\0\0\0\0",
    ] {
        fs::write(&path, content).expect("write file");
        let error = start(dir.path()).expect_err("corrupt");
        assert!(matches!(error, ServerError::TermFile { .. }), "{error}");

        let message = error.to_string();
        // An older copy would move the term backwards, so the error must not suggest one.
        assert!(!message.contains("restore"), "{message}");
        assert!(message.contains(&dir.file("term")), "{message}");
        assert_eq!(fs::read_to_string(&path).expect("read file"), content);
    }

    // The server starts once the file is repaired, but not if it is unreadable.
    fs::write(&path, good).expect("write file");
    drop(start(dir.path()).expect("start after the repair"));
    fs::remove_file(&path).expect("remove file");
    fs::create_dir(&path).expect("create directory");
    assert!(matches!(
        start(dir.path()),
        Err(ServerError::TermFile { .. })
    ));
}

#[cfg(unix)]
#[test]
fn data_dir_is_private() {
    use std::os::unix::fs::PermissionsExt;

    let parent = TempDir::new("private");
    let _server = start(&parent.join("data")).expect("start the server");
    for name in ["data", "data/journal"] {
        let metadata = fs::metadata(parent.join(name)).expect(name);
        assert_eq!(metadata.permissions().mode() & 0o777, 0o700, "{name}");
    }
}

#[test]
fn data_dir_is_exclusive() {
    let dir = TempDir::new("shared");
    let first = start(dir.path()).expect("start server");

    // A second server fails, names the process of the first, and changes nothing.
    let before = fs::read(dir.join("term")).expect("read term file");
    let error = start(dir.path()).expect_err("in use");
    assert!(matches!(error, ServerError::DataDirInUse { .. }), "{error}");
    assert!(
        error.to_string().contains(&std::process::id().to_string()),
        "{error}"
    );
    // Another directory alone would let both servers grant the same key.
    assert!(
        error.to_string().contains("; stop that server first"),
        "{error}"
    );
    assert_eq!(fs::read(dir.join("term")).expect("read file"), before);

    drop(first);
    drop(start(dir.path()).expect("start after unlock"));
}

#[test]
fn unusable_data_dir_is_reported() {
    let dir = TempDir::new("file");
    let file = dir.write("file", "a file");
    let error = start(file.as_ref()).expect_err("not a directory");
    assert!(matches!(error, ServerError::DataDir { .. }), "{error}");
    assert!(error.to_string().contains(&file), "{error}");
}

#[test]
fn seen_token_advances_term_unless_implausible() {
    // The server ignores a term that is more than a year (31,536,000 s) ahead of the wall clock.
    const PLAUSIBLE_LEAD: u64 = 1000;
    const IMPLAUSIBLE_LEAD: u64 = 40_000_000;

    let server = server();
    let mut client = RawClient::connect(server.address());
    let token_now = client.acquire("A k 30 5");

    // The next grant exceeds a plausible token.
    let seen = token_now + (PLAUSIBLE_LEAD << TERM_SHIFT);
    let mut other = RawClient::connect(server.address());
    other.send(format!("H 1 seen={seen}\nA l 30 5\n").as_bytes());
    assert!(other.read_line().starts_with("H 1 "));
    let granted = token(&other.read_line());
    assert!(granted > seen, "{granted} after {seen}");

    // An implausible token is ignored, and its client is still served.
    let implausible = token_now + (IMPLAUSIBLE_LEAD << TERM_SHIFT);
    let mut forger = RawClient::connect(server.address());
    forger.send(format!("H 1 seen={implausible}\nA m 30 5\n").as_bytes());
    assert!(forger.read_line().starts_with("H 1 "));
    let granted = token(&forger.read_line());
    assert!(granted < implausible, "{granted} after {implausible}");
}

/// Each advance writes the term file, so clients must not be able to trigger one per connection.
#[test]
fn term_advances_are_rate_limited() {
    // Far more clients than the test takes seconds, so one advance per client fails it.
    const CLIENTS: u64 = 200;
    // An advance ends one term above the reported one, so each client must lead by more than that.
    const TERMS_PER_CLIENT: u64 = 10;

    let dir = TempDir::new("raise");
    let server = start(dir.path()).expect("start server");
    let mut client = RawClient::connect(server.address());
    let first = client.acquire("A k 30 5");

    // The clients report ever higher terms.
    let started = Instant::now();
    let mut terms = BTreeSet::new();
    for step in 1..=CLIENTS {
        let mut other = RawClient::connect(server.address());
        let seen = first + ((step * TERMS_PER_CLIENT) << TERM_SHIFT);
        other.request(&format!("H 1 seen={seen}"));
        let granted = other.acquire(&format!("A l{step} 30 5"));
        terms.insert(term(granted));
    }

    // The server ends up just above the highest of them.
    let last = term(first) + CLIENTS * TERMS_PER_CLIENT + 1;
    let deadline = Instant::now() + TIMEOUT;
    for number in 0.. {
        let granted = client.acquire(&format!("A m{number} 30 5"));
        let current = term(granted);
        terms.insert(current);
        if current == last {
            break;
        }
        assert!(Instant::now() < deadline, "{current} instead of {last}");
    }

    // It advanced at most once per second. The bound adds one for the immediate first advance, and
    // one because `as_secs` rounds down.
    terms.remove(&term(first));
    assert!(
        terms.len() as u64 <= started.elapsed().as_secs() + 2,
        "{terms:?}"
    );

    // The final term is on disk.
    let text = fs::read_to_string(dir.join("term")).expect("read term file");
    assert!(text.contains(&format!("\nterm {last}\n")), "{text}");
}
