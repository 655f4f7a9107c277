//! No secret, valid or not, may appear in output, logs, replies or the process list.

use crate::exit;
use crate::hash_secret::hash;
use fairlock::__internal::protocol::limits::SECRET_BYTES;
use fairlock_test_support::{
    Outcome, Process, RawClient, TIMEOUT, TempDir, eventually, fairlock, free_address, outcome,
};
use rustix::process::Signal;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

/// Part of every secret in these tests.
const NEEDLE: &str = "needle";

/// A rough lower bound on the output that a complete transcript has. The logs and the help alone
/// are longer, so less means that output was not captured.
const MIN_TRANSCRIPT_BYTES: usize = 5000;

/// Everything that was shown to a user or to a client.
#[derive(Default)]
struct Transcript {
    entries: Vec<Entry>,
}

struct Entry {
    source: &'static str,
    text: String,
}

impl Transcript {
    fn add(&mut self, source: &'static str, text: impl Into<String>) {
        let text = text.into();
        self.entries.push(Entry { source, text });
    }

    fn add_output(&mut self, source: &'static str, outcome: Outcome) {
        self.add(source, outcome.out + &outcome.err);
    }

    fn assert_no_secret(&self) {
        for Entry { source, text } in &self.entries {
            let found = text.lines().find(|line| line.contains(NEEDLE));
            assert_eq!(found, None, "shown by: {source}");
        }

        let total: usize = self.entries.iter().map(|entry| entry.text.len()).sum();
        assert!(
            total > MIN_TRANSCRIPT_BYTES,
            "only {total} bytes of output were checked"
        );
    }
}

/// Sends one line and returns all replies to it.
fn request(address: &str, line: &str) -> String {
    let mut socket = TcpStream::connect(address).expect("connect");
    socket.set_read_timeout(Some(TIMEOUT)).expect("set timeout");

    // The replies end with that to the ping, unless the server closes the connection first.
    writeln!(socket, "{line}\nP").expect("write");
    let mut text = String::new();
    for line in BufReader::new(socket).lines().map_while(Result::ok) {
        text += &line;
        if line == "P" {
            break;
        }
    }
    text
}

#[test]
fn address_passwords_are_redacted() {
    for address in [
        "user:needle@127.0.0.1:1",
        "fairlock://user:needle@127.0.0.1:1,127.0.0.1:2",
        "user:needle,needle needle@needle@127.0.0.1:1",
        "127.0.0.1:1?password=needle",
        "127.0.0.1:1?password=needle@needle",
    ] {
        // An address with a password is a usage error anywhere on the command line.
        let inline = format!("--servers={address}");
        let misspelled = format!("--servers:{address}");
        let cases: &[&[&str]] = &[
            &["status", "--servers", address],
            &["bench", &inline],
            &["run", &inline, "k", "--", "true"],
            &["locks", "--server-name", address],
            &["status", address],
            &["acquire", &misspelled, "k"],
            &["acquire", "--lease", address, "k"],
            &[&inline, "status"],
            &[address],
            &["serve", address],
            &["serve", "--ephemeral", "--listen", address],
            &["serve", "--ephemeral", "--advertise", address],
            &["serve", "--ephemeral", "--admin", address],
            &["serve", "--ephemeral", "--peers", address],
            &["serve", "--ephemeral", "--node", address],
        ];

        for args in cases {
            let output = outcome(fairlock(*args));
            assert!(!format!("{output:?}").contains(NEEDLE), "{output:?}");
            assert_eq!(output.code, exit::USAGE, "{output:?}");
        }

        // A URL is valid in the environment, but its servers are unreachable.
        let failure = if address.contains("://") {
            exit::UNREACHABLE
        } else {
            exit::USAGE
        };
        for (args, code) in [
            ("status --json", failure),
            ("bench", failure),
            ("locks --help", 0),
            ("man", 0),
        ] {
            let mut command = fairlock(args.split(' '));
            command.env("FAIRLOCK_SERVERS", address);
            let output = outcome(command);
            assert!(!format!("{output:?}").contains(NEEDLE), "{output:?}");
            assert_eq!(output.code, code, "{output:?}");
        }
    }
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
fn secrets_are_never_printed() {
    let dir = TempDir::new("hidden");
    let mut transcript = Transcript::default();

    record_cluster(&dir, &mut transcript);
    record_config_errors(&dir, &mut transcript);
    record_help(&mut transcript);

    transcript.assert_no_secret();
}

/// A server process that logs to a file.
struct Node {
    process: Process,
    log_file: String,
}

impl Node {
    /// Starts a node with secrets in each kind of file and in a misspelled variable.
    fn start(dir: &TempDir, address: &str, peers: &str, log_name: &str) -> Node {
        let log_file = dir.file(log_name);
        let mut command = fairlock(["--ephemeral", "--node", address, "--peers", peers]);
        command
            .arg("--cluster-mode=priority")
            .args(["--config", &dir.file("fairlock.toml")])
            .args(["--users-file", &dir.file("users.toml")])
            .args(["--cluster-secret-file", &dir.file("cluster")])
            // The first node starts alone, and need not wait long for its peer.
            .args(["--discovery-timeout", "0.2"])
            .args(["--log-level", "info"])
            .env("FAIRLOCK_SECRE", "needle-misspelled")
            .stderr(std::fs::File::create(&log_file).expect("write file"));

        let process = Process::start(command);
        Node { process, log_file }
    }
}

fn record_cluster(dir: &TempDir, transcript: &mut Transcript) {
    let hash = hash("needle-hashed").out;
    transcript.add("hash-secret", hash.as_str());

    let users = format!(
        "[[user]]\nname = \"plain\"\nsecret = \"needle-plain\"\nkey_prefixes = [\"k\"]\n\
         [[user]]\nname = \"hashed\"\n{hash}\
         key_prefixes = [\"\"]\npermissions = [\"inspect\"]\n"
    );
    dir.write("users.toml", &users);
    dir.write("cluster", "needle-cluster\n");
    dir.write("fairlock.toml", "secret = \"needle-server\"\n");

    // Each node prints a line once it is listening.
    let one = free_address().to_string();
    let two = free_address().to_string();
    let peers = format!("{one},{two}");
    let mut active = Node::start(dir, &one, &peers, "log-1");
    transcript.add("server", active.process.line());
    let mut standby = Node::start(dir, &two, &peers, "log-2");
    transcript.add("server", standby.process.line());

    record_commands(&one, transcript);
    record_invalid_hellos(&one, transcript);

    // Peer handshakes with a client's secret.
    for secret in ["plain:needle-plain", "needle-server"] {
        let fields = format!("mode=priority node={two} to={one} incarnation=1 list={peers}");
        let reply = RawClient::connect(&one).peer_handshake(secret, &fields);
        assert!(reply.starts_with("E ? - auth "), "{reply}");
        transcript.add("reply", reply);
    }

    reload_invalid_users(dir, &active, &users);
    record_shutdown(active, transcript);
    record_shutdown(standby, transcript);
}

/// Makes the node log errors about users files that contain secrets.
fn reload_invalid_users(dir: &TempDir, node: &Node, valid: &str) {
    let truncated = valid.strip_prefix("[[user]]\nn").expect("a table header");
    let files = [
        truncated,
        "secret = needle",
        "[[user]]\nnonsense = \"needle\"\n",
    ];

    for (earlier_failures, text) in files.into_iter().enumerate() {
        dir.write("users.toml", text);
        node.process.signal(Signal::HUP);
        eventually("the reload error is logged", || {
            let log = std::fs::read_to_string(&node.log_file).expect("read log");
            log.matches("reload failed").count() > earlier_failures
        });
    }
}

/// Records the node's entry in the process list, stops it, and records its output and its log.
fn record_shutdown(node: Node, transcript: &mut Transcript) {
    let path = format!("/proc/{}/cmdline", node.process.pid().as_raw_nonzero());
    let arguments = std::fs::read(path).expect("read cmdline");
    transcript.add("process list", String::from_utf8_lossy(&arguments));

    node.process.signal(Signal::TERM);
    let end = node.process.wait();
    assert_eq!(end.code, 0, "{end:?}");
    transcript.add("server", end.out);

    // The node has warned about the misspelled variable, so it could have quoted its value.
    let log = std::fs::read_to_string(&node.log_file).expect("read log");
    assert!(log.contains("FAIRLOCK_SECRE;"), "{log}");
    transcript.add("log", log);
}

/// Runs commands that the server accepts, and others that it refuses.
fn record_commands(server: &str, transcript: &mut Transcript) {
    let client = |secret: &str, arguments: &[&str]| {
        let mut command = fairlock(arguments);
        command
            .env("FAIRLOCK_SERVERS", server)
            .env("FAIRLOCK_SECRET", secret);
        command
    };
    eventually("the server is active", || {
        outcome(client("needle-server", &["inspect", "k"])).code == 0
    });

    for (secret, arguments, expected) in [
        ("needle-server", &["run", "k", "--", "true"][..], 0),
        ("needle-server", &["status"], 0),
        ("plain:needle-plain", &["acquire", "k"], 0),
        ("plain:needle-plain", &["acquire", "x"], exit::REFUSED),
        ("hashed:needle-hashed", &["inspect", "k"], 0),
        ("hashed:needle-wrong", &["inspect", "k"], exit::REFUSED),
        ("needle-cluster", &["inspect", "k"], exit::REFUSED),
        ("needle", &["status"], exit::REFUSED),
    ] {
        let output = outcome(client(secret, arguments));
        assert_eq!(output.code, expected, "{secret} {arguments:?}");
        transcript.add_output("client", output);
    }
}

fn record_invalid_hellos(server: &str, transcript: &mut Transcript) {
    for line in [
        "H 1 auth=needle-wrong",
        "H 1 auth=plain:needle-wrong",
        "H 1 auth=hashed:needle-wrong",
        "H 1 auth=needle wrong",
        "H 1 auth=%6Eneedle",
        "H 1 auth=needle auth=needle",
        "H 2 auth=needle",
        "J 4 secret=needle",
        "J secret=needle",
        "H auth=needle",
        "AUTH needle",
    ] {
        let reply = request(server, line);
        assert!(reply.starts_with('E'), "{line}: {reply}");
        transcript.add("reply", reply);
    }
}

fn record_config_errors(dir: &TempDir, transcript: &mut Transcript) {
    let too_long = format!("secret = \"needle{}\"\n", "x".repeat(SECRET_BYTES));
    let both = "secret = \"needle\"\nsecret_file = \"/none\"\n";
    for text in [
        &too_long,
        both,
        "secret = needle\n",
        "cluster_secret = [\"needle\"]\n",
        "secret = \"needle",
    ] {
        let config = dir.write("broken.toml", text);
        let output = outcome(fairlock(["--config", &config, "--ephemeral"]));
        assert_eq!(output.code, exit::USAGE, "{text}");
        transcript.add_output("config", output);
    }
}

fn record_help(transcript: &mut Transcript) {
    let mut help = fairlock(["serve", "--help"]);
    help.env("FAIRLOCK_SECRET", "needle")
        .env("FAIRLOCK_CLUSTER_SECRET", "needle");

    let output = outcome(help);
    assert_eq!(output.code, 0, "{output:?}");
    transcript.add_output("help", output);
}
