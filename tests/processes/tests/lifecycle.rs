//! Startup errors, shutdown and restarts.

use fairlock_test_support::{Node, TIMEOUT, TempDir, outcome, serve};
use rustix::process::Signal;
use std::fs;
use std::net::TcpListener;
use std::time::Instant;

#[test]
fn tokens_increase_across_restarts() {
    let dir = TempDir::new("rise");
    let mut last = 0;
    for round in 0..10 {
        let mut node = Node::with_data_dir(dir.path());
        let mut client = node.connect();
        let token = client.acquire(&format!("A k{round} 30 5"));
        assert!(token > last, "{token} after {last}");
        for number in 0..100 {
            last = client.acquire(&format!("A other{round}-{number} 30 5"));
        }
        if round % 2 == 0 {
            node.kill();
        } else {
            node.signal(Signal::TERM);
            assert!(node.status().success());
        }
    }
}

#[test]
fn advanced_term_survives_kill() {
    let dir = TempDir::new("raise");
    let mut last = 0_u64;
    for round in 0..5 {
        let mut node = Node::with_data_dir(dir.path());
        let mut client = node.connect();
        let reply = client.request(&format!("H 1 seen={}", last.max(1 << 32) + (1000 << 32)));
        assert!(reply.starts_with("H 1 "), "{reply}");
        let token = client.acquire(&format!("A k{round} 30 5"));
        assert!(token > last + (999 << 32), "{token} after {last}");
        last = token;
        node.kill();
    }
}

#[test]
fn shutdown_notifies_waiters() {
    for signal in [Signal::TERM, Signal::INT] {
        let dir = TempDir::new("signal");
        let mut node = Node::with_data_dir(dir.path());
        let mut client = node.connect();
        client.acquire("A k 30 5");
        client.send_line("A k 30 0 #1");
        client.expect_no_reply();
        let started = Instant::now();
        node.signal(signal);
        let reply = client.read_line();
        assert!(reply.starts_with("E A k unavailable #1 "), "{reply}");
        client.expect_eof();
        drop(client);
        assert!(node.status().success());
        assert!(started.elapsed() < TIMEOUT);
    }
}

/// Asserts a clean failure whose message contains every string in `expected`.
fn assert_start_fails(arguments: &[&str], expected: &[&str]) {
    let mut command = serve();
    command.args(arguments);
    let output = outcome(command);
    let text = output.err;
    assert!(output.code > 0, "exit code {}: {text}", output.code);
    assert_eq!(output.out, "");
    assert!(!text.contains("panicked"), "{text}");
    for name in expected {
        assert!(text.contains(name), "{name} is missing from: {text}");
    }
}

#[test]
fn reports_address_in_use() {
    let other = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = other.local_addr().expect("local address").to_string();
    let dir = TempDir::new("address");
    let path = dir.path().to_str().expect("UTF-8 path");
    assert_start_fails(
        &["--data-dir", path, "--listen", &address],
        &[&address, "in use"],
    );
    assert!(
        !dir.join("term").exists(),
        "a failed start must not write a term"
    );
}

#[test]
fn reports_locked_data_dir() {
    let dir = TempDir::new("held");
    let path = dir.path().to_str().expect("UTF-8 path").to_owned();
    let node = Node::with_data_dir(dir.path());
    let before = fs::read(dir.join("term")).expect("read term file");
    assert_start_fails(
        &["--data-dir", &path, "--listen", "127.0.0.1:0"],
        &[&path, "in use by process "],
    );
    assert_eq!(fs::read(dir.join("term")).expect("read term file"), before);
    node.connect().expect_no_reply();
}

#[test]
fn reports_and_preserves_corrupt_term_file() {
    let dir = TempDir::new("broken");
    let path = dir.path().to_str().expect("UTF-8 path").to_owned();
    Node::with_data_dir(dir.path()).kill();
    let file = dir.join("term");
    let good = fs::read(&file).expect("read term file");
    let mut flipped = good.clone();
    flipped[good.len() / 2] ^= 1;
    for content in [
        Vec::new(),
        vec![0; good.len()],
        good[..good.len() - 1].to_vec(),
        flipped,
    ] {
        fs::write(&file, &content).expect("modify test file");
        let name = file.to_str().expect("UTF-8 path");
        assert_start_fails(&["--data-dir", &path, "--listen", "127.0.0.1:0"], &[name]);
        assert_eq!(fs::read(&file).expect("read term file"), content);
    }
    fs::write(&file, &good).expect("modify test file");
    Node::with_data_dir(dir.path()).connect().expect_no_reply();
}

#[test]
fn reports_uncreatable_data_dir() {
    let dir = TempDir::new("file");
    dir.write("file", "a file");
    let path = &dir.file("file/below");
    assert_start_fails(&["--data-dir", path, "--listen", "127.0.0.1:0"], &[path]);
}

#[test]
fn public_listener_requires_secret() {
    assert_start_fails(
        &["--ephemeral", "--listen", "0.0.0.0:0"],
        &["listen", "0.0.0.0:0", "secret"],
    );
}
