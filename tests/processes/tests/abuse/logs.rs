//! The log stays short and well-formed under abuse, and an unread log never blocks the node.

use fairlock_test_support::{Node, RawClient, TIMEOUT, TempDir, serve, until, wait_for};
use rustix::process::Signal;
use std::fs::File;
use std::io::{PipeReader, Read, Write};
use std::net::TcpStream;
use std::process::Command;

/// A cluster whose other node never runs. It lets a test send peer handshakes.
const PEERS: &str = "127.0.0.1:1,127.0.0.1:2";

/// Each forced release logs one line. This exceeds a pipe's capacity plus the 8,192 lines of the
/// server's log queue.
const FORCED_RELEASES: u64 = 10_000;

/// A node whose log goes to a file.
struct LoggedNode {
    node: Node,
    dir: TempDir,
}

impl LoggedNode {
    /// Starts the first node of [`PEERS`], and waits until it is active.
    fn start(name: &str, arguments: &[&str]) -> LoggedNode {
        let dir = TempDir::new(name);
        let log = File::create(dir.join("log")).expect("create log file");
        let mut command: Command = serve();
        command
            .args(["--ephemeral", "--listen", "127.0.0.1:0"])
            .args(["--peers", PEERS, "--node", "127.0.0.1:1"])
            .args(arguments)
            .stderr(log);

        let node = Node::spawn(command);
        until(&mut node.connect(), "S", |reply| {
            reply.starts_with("S role=active ")
        });
        LoggedNode { node, dir }
    }

    /// Returns the log, which is written asynchronously, once it contains `text`.
    fn wait_for_log(&self, text: &str) -> String {
        wait_for(text, || {
            let log = std::fs::read_to_string(self.dir.join("log")).expect("read log");
            (log.contains(text) && log.ends_with('\n')).then_some(log)
        })
    }
}

fn repeat(count: usize, mut action: impl FnMut()) {
    (0..count).for_each(|_| action());
}

/// Triggers each event that an unauthenticated client can cause, `count` times.
fn abuse(node: &Node, count: usize) {
    let send = |bytes: &[u8]| {
        let mut socket = TcpStream::connect(node.address()).expect("connect");
        socket
            .set_read_timeout(Some(TIMEOUT))
            .expect("set socket option");
        let _ = socket.write_all(bytes);
        let _ = socket.shutdown(std::net::Shutdown::Write);
        let mut response = Vec::new();
        let _ = socket.read_to_end(&mut response);
    };

    // TLS on a plaintext port, then invalid peer handshakes, one with terminal escapes.
    repeat(count, || {
        send(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03")
    });
    repeat(count, || send(b"J nonce=\x1b[31m\rroot\n"));
    let handshake = |fields: &str| {
        let fields = format!("mode=priority {fields} public=a:1 to=127.0.0.1:1 incarnation=1");
        node.connect().peer_handshake("", &fields);
    };
    repeat(count, || handshake("node=\x1b[31m\rroot list=a:1"));
    repeat(count, || handshake("node=a:1 list=a:1,b:1"));

    // A peer impostor that disconnects at once, then an implausible term.
    repeat(count, || {
        handshake(&format!("node=127.0.0.1:2 list={PEERS},a:1"))
    });
    repeat(count, || send(b"H 1 seen=9223372036854775807\n"));

    // Client errors that should not be logged.
    repeat(count, || {
        send(b"P\nA \xff\x1b]0;x\x07 30 5\nnonsense\n\0\n")
    });
    repeat(count, || send(&[b'x'; 5000])); // Exceeds the line limit.
    repeat(count, || send(b"H 1 name=%1B[2J%0A\nA k%0A 30 5\n"));
    repeat(count, || send(b""));
}

#[test]
fn logs_are_rate_limited() {
    let logged = LoggedNode::start("short", &["--max-connections", "50"]);
    abuse(&logged.node, 300);

    // Exceed `max_connections`.
    let many: Vec<TcpStream> = (0..300)
        .map(|_| TcpStream::connect(logged.node.address()).expect("connect"))
        .collect();
    drop(many);

    let log = logged.wait_for_log("max_connections");
    println!("{log}");
    let lines = log.lines().count();
    // Each kind of event may log a burst of three lines, and then one every ten seconds. Without
    // the rate limit, each would add 300 lines.
    assert!(lines <= 40, "{lines} lines");

    for expected in [
        "TLS handshake failed",
        "rejected peer connection",
        "ignored implausible term",
    ] {
        assert!(log.contains(expected), "{expected} is missing: {log}");
    }

    // The log does not echo the terminal escapes in the first invalid handshake.
    let control = log.chars().find(|c| c.is_control() && *c != '\n');
    assert_eq!(control, None, "{log:?}");
}

#[test]
fn json_logs_are_valid() {
    let logged = LoggedNode::start("json", &["--log-format", "json"]);
    abuse(&logged.node, 5);
    until(
        &mut RawClient::connect(logged.node.address()),
        "S",
        |reply| reply.contains(" connections=1 "),
    );

    let log = logged.wait_for_log("ignored implausible term");
    let mut events = Vec::new();
    for line in log.lines() {
        let event: serde_json::Value =
            serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
        for field in ["timestamp", "level", "message"] {
            assert!(event[field].is_string(), "{field} in {line}");
        }
        events.push(event);
    }

    assert!(
        events
            .iter()
            .any(|event| event["message"] == "role changed" && event["to"] == "active"),
        "{events:?}"
    );

    assert!(
        events
            .iter()
            .any(|event| event["reason"] == "invalid peer handshake"),
        "{events:?}"
    );
}

#[test]
fn log_level_filters_events() {
    let quiet = LoggedNode::start("level", &["--log-level", "error"]);
    abuse(&quiet.node, 5);

    // `abuse` causes a warning about TLS before this error, so the log would have it by now.
    let log = quiet.wait_for_log("rejected peer connection");
    assert!(log.lines().all(|line| line.contains(" ERROR ")), "{log}");
}

/// Starts a node that logs to a pipe, and makes it log more than the pipe and its queue can hold.
fn node_with_full_log() -> (Node, PipeReader) {
    let (reader, writer) = std::io::pipe().expect("a pipe");
    let mut command = serve();
    command.args(["--ephemeral", "--listen", "127.0.0.1:0"]);
    command.stderr(writer);
    let node = Node::spawn_with_metrics(command);

    let mut holder = node.connect();
    let mut breaker = node.connect();
    for _ in 0..FORCED_RELEASES {
        let token = holder.acquire("A k 60 -");
        assert_eq!(breaker.request(&format!("R k {token} force=1")), "R k ok");
    }
    (node, reader)
}

#[test]
fn unread_log_drops_and_counts_lines() {
    let (mut node, log) = node_with_full_log();
    let dropped = node.metric("fairlock_log_lines_dropped_total");
    assert!(dropped > 0);

    // Once the pipe is read, the log accounts for every line that it dropped.
    let reader = std::thread::spawn(|| std::io::read_to_string(log).expect("read log"));
    node.signal(Signal::TERM);
    assert!(node.status().success());
    let log = reader.join().expect("the reader");

    let counts = log.lines().filter_map(|line| {
        let (_, count) = line.split_once("log lines were dropped count=")?;
        count.parse::<u64>().ok()
    });
    let reported: u64 = counts.sum();
    let written = log.matches("released by force").count() as u64;

    assert!(reported >= dropped);
    assert_eq!(written + reported, FORCED_RELEASES);
}

#[test]
fn unread_log_does_not_prevent_exit() {
    // The read end stays open, so that the node's writes block instead of failing.
    let (mut node, _log) = node_with_full_log();
    node.signal(Signal::TERM);
    assert!(node.status().success());
}
