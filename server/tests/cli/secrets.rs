//! No secret, valid or not, may appear in output, logs, replies or the process list.

use crate::exit;
use crate::hash_secret::hash;
use fairlock_test_support::{
    Process, TIMEOUT, TempDir, eventually, fairlock, free_address, outcome,
};
use rustix::process::Signal;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::Command;

/// Part of every secret in these tests.
const NEEDLE: &str = "needle";

/// Collected output, labelled with its source.
#[derive(Default)]
struct Transcript(Vec<(String, String)>);

impl Transcript {
    fn add(&mut self, source: &str, text: impl Into<String>) {
        self.0.push((source.to_owned(), text.into()));
    }

    fn run(&mut self, source: &str, command: Command) -> i32 {
        let outcome = outcome(command);
        self.add(source, outcome.out + &outcome.err);
        outcome.code
    }

    fn assert_no_secret(&self) {
        for (source, text) in &self.0 {
            let found = text.lines().find(|line| line.contains(NEEDLE));
            assert_eq!(found, None, "shown by: {source}");
        }

        // The logs and the help alone are longer, so less means that output was not captured.
        let total: usize = self.0.iter().map(|(_, text)| text.len()).sum();
        assert!(total > 5000, "only {total} bytes of output were checked");
    }
}

/// Sends one line and returns all replies to it.
fn request(address: &str, line: &str) -> String {
    let mut socket = TcpStream::connect(address).expect("connect");
    socket.set_read_timeout(Some(TIMEOUT)).expect("set timeout");
    writeln!(socket, "{line}\nP").expect("write");
    let mut lines = BufReader::new(socket).lines();
    let mut text = String::new();
    while let Some(Ok(line)) = lines.next() {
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

fn record_cluster(dir: &TempDir, transcript: &mut Transcript) {
    let hash = hash("needle-hashed").out;
    transcript.add("hash-secret", hash.as_str());

    // Two nodes, with secrets in each kind of file and in a misspelled variable.
    let users = |secret: &str| {
        format!(
            "[[user]]\nname = \"plain\"\nsecret = \"{secret}\"\nkey_prefixes = [\"k\"]\n\
             [[user]]\nname = \"hashed\"\n{hash}\
             key_prefixes = [\"\"]\npermissions = [\"inspect\"]\n"
        )
    };
    let users_file = dir.write("users.toml", &users("needle-plain"));
    let peers_secret = dir.write("cluster", "needle-cluster\n");
    let config = dir.write("fairlock.toml", "secret = \"needle-server\"\n");
    let one = free_address().to_string();
    let two = free_address().to_string();
    let list = format!("{one},{two}");
    let arguments = [
        "--config",
        &config,
        "--users-file",
        &users_file,
        "--cluster-secret-file",
        &peers_secret,
        "--ephemeral",
        "--peers",
        &list,
        "--discovery-timeout",
        "0.2",
        "--log-level",
        "info",
    ];

    let logs = [dir.file("log-1"), dir.file("log-2")];
    let start = |node: &str, log: &str| {
        let mut command = fairlock(arguments);
        command
            .args(["--node", node])
            .env("FAIRLOCK_SECRE", "needle-misspelled")
            .stderr(std::fs::File::create(log).expect("write file"));
        Process::start(command)
    };
    let log = |index: usize| std::fs::read_to_string(&logs[index]).expect("read log");
    let mut server = start(&one, &logs[0]);
    transcript.add("server", server.line());
    let mut standby = start(&two, &logs[1]);
    transcript.add("server", standby.line());

    record_commands(&one, transcript);
    record_invalid_hellos(&one, transcript);

    // Peer handshakes with a client's secret.
    for secret in ["plain:needle-plain", "needle-server"] {
        let fields = format!("mode=priority node={two} to={one} incarnation=1 list={list}");
        let reply = fairlock_test_support::RawClient::connect(&one).peer_handshake(secret, &fields);
        assert!(reply.starts_with("E ? - auth "), "{reply}");
        transcript.add("reply", reply);
    }

    // Failed reloads. The first file has lost its beginning, with the table header.
    let broken = [
        &users("needle-plain")[10..],
        "secret = needle",
        "[[user]]\nnonsense = \"needle\"\n",
    ];
    for (index, text) in broken.into_iter().enumerate() {
        dir.write("users.toml", text);
        server.signal(Signal::HUP);
        eventually("the reload error is logged", || {
            log(0).matches("reload failed").count() > index
        });
    }

    // The process list, and the remaining output of both nodes.
    for process in [&server, &standby] {
        let proc_dir = format!("/proc/{}", process.pid().as_raw_nonzero());
        let arguments = std::fs::read(format!("{proc_dir}/cmdline")).expect("read cmdline");
        transcript.add("process list", String::from_utf8_lossy(&arguments));
    }

    for process in [server, standby] {
        process.signal(Signal::TERM);
        let end = process.wait();
        assert_eq!(end.code, 0, "{end:?}");
        transcript.add("server", end.out);
    }

    for index in [0, 1] {
        assert!(log(index).contains("FAIRLOCK_SECRE;"), "{}", log(index));
        transcript.add("log", log(index));
    }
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
        let code = transcript.run("client", client(secret, arguments));
        assert_eq!(code, expected, "{secret} {arguments:?}");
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
    // A secret has at most 512 bytes.
    let long = format!("secret = \"needle{}\"\n", "x".repeat(600));
    let both = "secret = \"needle\"\nsecret_file = \"/none\"\n";
    for text in [
        &long,
        both,
        "secret = needle\n",
        "cluster_secret = [\"needle\"]\n",
        "secret = \"needle",
    ] {
        let config = dir.write("broken.toml", text);
        let code = transcript.run("config", fairlock(["--config", &config, "--ephemeral"]));
        assert_eq!(code, exit::USAGE, "{text}");
    }
}

fn record_help(transcript: &mut Transcript) {
    let mut help = fairlock(["serve", "--help"]);
    help.env("FAIRLOCK_SECRET", "needle")
        .env("FAIRLOCK_CLUSTER_SECRET", "needle");
    assert_eq!(transcript.run("help", help), 0);
}
