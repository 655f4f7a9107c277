//! The log stays short and well-formed under abuse, and an unread log never blocks the node.

use fairlock_protocol::limits::{LINE_BYTES, TOKEN_END};
use fairlock_test_support::{Node, TIMEOUT, TempDir, serve, until, wait_for};
use rustix::process::Signal;
use std::fs::File;
use std::io::{PipeReader, Read, Write};
use std::net::TcpStream;

/// A cluster whose other node never runs. It lets a test send peer handshakes.
const PEERS: &str = "127.0.0.1:1,127.0.0.1:2";

/// Each forced release logs one line. This exceeds a pipe's capacity plus the 8,192 lines of the
/// server's log queue.
const FORCED_RELEASES: u64 = 10_000;

/// How often a test repeats each event if it does not test the rate limit. The value is arbitrary.
const FEW_REPEATS: usize = 5;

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
        let mut command = serve();
        command
            .args(["--ephemeral", "--listen", "127.0.0.1:0"])
            .arg("--cluster-mode=priority")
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

/// Sends `bytes` on each of `count` connections, and waits until the node has closed each one.
fn send_repeatedly(node: &Node, count: usize, bytes: &[u8]) {
    for _ in 0..count {
        let mut socket = TcpStream::connect(node.address()).expect("connect");
        socket
            .set_read_timeout(Some(TIMEOUT))
            .expect("set socket option");

        // The node may reset the connection at any point.
        let _ = socket.write_all(bytes);
        let _ = socket.shutdown(std::net::Shutdown::Write);
        let _ = socket.read_to_end(&mut Vec::new());
    }
}

/// Triggers each event that an unauthenticated client can cause, `count` times.
fn abuse(node: &Node, count: usize) {
    let send = |bytes: &[u8]| send_repeatedly(node, count, bytes);
    let handshake = |fields: &str| {
        let fields = format!("mode=priority {fields} public=a:1 to=127.0.0.1:1 incarnation=1");
        for _ in 0..count {
            node.connect().peer_handshake("", &fields);
        }
    };

    // The start of a TLS ClientHello, on a plaintext port.
    send(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03");

    // Peer handshakes: two with terminal escapes, and one from another cluster.
    send(b"J nonce=\x1b[31m\rroot\n");
    handshake("node=\x1b[31m\rroot list=a:1");
    handshake("node=a:1 list=a:1,b:1");

    // A peer impostor that disconnects at once.
    handshake(&format!("node=127.0.0.1:2 list={PEERS},a:1"));

    // A hello with the highest possible token, whose term is implausible.
    send(format!("H 1 seen={}\n", TOKEN_END - 1).as_bytes());

    // Requests that should not be logged: invalid ones, an overlong line, escaped control
    // characters in a name and a key, and an empty connection.
    send(b"P\nA \xff\x1b]0;x\x07 30 5\nnonsense\n\0\n");
    send(&[b'x'; LINE_BYTES + 1]);
    send(b"H 1 name=%1B[2J%0A\nA k%0A 30 5\n");
    send(b"");
}

#[test]
fn logs_are_rate_limited() {
    /// Without the rate limit, each kind of event would add this many lines.
    const REPEATS: usize = 300;
    /// Each kind may log a burst of three lines, and then one every ten seconds. This is a margin
    /// above their sum, and far below `REPEATS`.
    const MAX_LINES: usize = 40;
    const MAX_CONNECTIONS: usize = 50;

    let logged = LoggedNode::start(
        "short",
        &["--max-connections", &MAX_CONNECTIONS.to_string()],
    );
    abuse(&logged.node, REPEATS);

    // Exceed `max_connections` several times over. This event is logged last.
    let many: Vec<TcpStream> = (0..6 * MAX_CONNECTIONS)
        .map(|_| TcpStream::connect(logged.node.address()).expect("connect"))
        .collect();
    drop(many);

    let log = logged.wait_for_log("max_connections");
    println!("{log}");
    let lines = log.lines().count();
    assert!(lines <= MAX_LINES, "{lines} lines");

    // The rate limit does not hide any of these events completely.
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
    abuse(&logged.node, FEW_REPEATS);
    // The node has processed every event once only this connection is left.
    until(&mut logged.node.connect(), "S", |reply| {
        reply.contains(" connections=1 ")
    });

    // Every line is an object with the common fields.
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

    // The details of an event are fields too, and not part of its message.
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
    abuse(&quiet.node, FEW_REPEATS);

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

    assert!(reported >= dropped, "{reported} of {dropped} were reported");
    assert_eq!(written + reported, FORCED_RELEASES);
}

#[test]
fn unread_log_does_not_prevent_exit() {
    // The read end stays open, so that the node's writes block instead of failing.
    let (mut node, _log) = node_with_full_log();
    node.signal(Signal::TERM);
    assert!(node.status().success());
}
