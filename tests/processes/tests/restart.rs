//! Restarts of a single node on the same data directory, and journal failures.

use fairlock_processes::history::{FaultWindow, Outcome, check, now};
use fairlock_processes::load::{Load, LockQueue};
use fairlock_test_support::{
    Node, RawClient, TIMEOUT, TempDir, free_address, outcome, serve, token, until, until_waiting,
    wait_for,
};
use rustix::process::{Resource, Rlimit, Signal, prlimit};
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// A file size limit that every write to the journal exceeds.
const FULL_DISK: Option<u64> = Some(10);

/// A node that can be restarted at the same address.
struct Setup {
    dir: TempDir,
    address: String,
    arguments: Vec<&'static str>,
}

impl Setup {
    fn new(name: &str, arguments: &[&'static str]) -> Setup {
        Setup {
            dir: TempDir::new(name),
            address: free_address().to_string(),
            arguments: arguments.to_vec(),
        }
    }

    fn command(&self) -> Command {
        let mut command = serve();
        command
            .args(["--listen", &self.address, "--data-dir"])
            .arg(self.dir.path())
            .args(&self.arguments);
        command
    }

    fn start(&self) -> Node {
        Node::spawn(self.command())
    }

    fn journal(&self) -> PathBuf {
        self.dir.join("journal")
    }

    /// Waits until the journal consists of one segment and its snapshot, and returns the segment.
    fn segment(&self) -> PathBuf {
        wait_for("compaction", || match &list(&self.journal())[..] {
            [segment, snapshot] if *snapshot == segment.with_extension("snapshot") => {
                Some(segment.clone())
            }
            _ => None,
        })
    }

    /// Starts the node with SIGXFSZ ignored, so that a file size limit acts like a full disk.
    fn start_logged(&self, arguments: &[&str]) -> Node {
        let server = self.command();
        let mut command = Command::new("sh");

        // The log goes through a pipe, to which the limit does not apply.
        let (mut reader, writer) = std::io::pipe().expect("create pipe");
        let mut log = fs::File::create(self.dir.join("log")).expect("create log");
        std::thread::spawn(move || std::io::copy(&mut reader, &mut log));

        command
            .args(["-c", "trap '' XFSZ; exec \"$0\" \"$@\""])
            .arg(server.get_program())
            .args(server.get_args())
            .args(arguments)
            .stderr(writer);
        Node::spawn(command)
    }

    /// Waits for a log message and returns how often it occurs.
    fn wait_logged(&self, message: &str) -> usize {
        wait_for(message, || {
            let log = fs::read_to_string(self.dir.join("log")).expect("read log");
            Some(log.matches(message).count()).filter(|count| *count > 0)
        })
    }

    /// Checks that the node refuses to start and changes no file, and returns its error message.
    fn refusal(&self) -> String {
        let contents = || -> Vec<_> {
            let paths = [list(self.dir.path()), list(&self.journal())].concat();
            let paths = paths.into_iter().filter(|path| !path.ends_with("lock"));
            paths.map(|path| (fs::read(&path).ok(), path)).collect()
        };

        let before = contents();
        let output = outcome(self.command());
        assert_ne!(output.code, 0);
        assert_eq!(contents(), before);
        output.err
    }

    /// Like [`Setup::refusal`], for a journal that the operator has to move away.
    fn start_error(&self) -> String {
        let error = self.refusal();
        assert!(
            error.contains(&*self.journal().to_string_lossy()),
            "{error}"
        );
        assert!(error.contains("move it away"), "{error}");
        assert!(!error.contains("restore"), "{error}");
        error
    }
}

/// Returns the sorted entries of `directory`, or none if it does not exist.
fn list(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

/// Sets or removes the limit on the size of the files that `node` writes.
fn limit_file_size(node: &Node, bytes: Option<u64>) {
    let limit = Rlimit {
        current: bytes,
        maximum: None,
    };
    prlimit(Some(node.pid()), Resource::Fsize, limit).expect("set soft limit");
}

#[track_caller]
fn assert_reply(client: &mut RawClient, request: &str, prefix: &str) {
    let reply = client.request(request);
    assert!(reply.starts_with(prefix), "{request}: {reply}");
}

#[test]
fn kill_under_load_loses_nothing() {
    let setup = Setup::new("restart-load", &[]);
    let mut node = setup.start();
    let servers = [setup.address.clone()];
    let retry_for = Duration::from_secs(30);
    let load = Load::start_with_retry(&servers, 3, 4, retry_for);

    // Ten waiters queue behind a holder.
    let line = LockQueue::hold_with_retry(&servers, "line", Duration::from_secs(20), retry_for);
    for position in 1..=10 {
        // The client has two connections, so wait for each request to be queued.
        line.enqueue(1);
        until_waiting(&mut node.connect(), "line", position);
    }

    // Kill and restart the node five times.
    let mut crashes = Vec::new();
    for _ in 0..5 {
        load.recorder().wait_for_grants_per_client(3, 50);
        crashes.push(FaultWindow::crash(0, now()));
        node.kill();
        node = setup.start();
    }
    load.recorder().wait_for_grants_per_client(3, 50);

    // These waiters were queued before the first kill, so their order must be exact.
    check(&line.finish(), &[]).assert_valid(10);

    let mut history = load.finish();
    // Calls with a short wait can fail while the node is down.
    history.retain(|attempt| {
        !matches!(&attempt.outcome, Outcome::Failed(text) if text.starts_with("ConnectionFailed"))
    });

    let report = check(&history, &crashes);
    // The only permitted anomaly: a request in flight during a kill is retried behind others.
    let tolerated: Vec<_> = report.tolerated.keys().copied().collect();
    assert!(
        tolerated.is_empty() || tolerated == ["FIFO violation"],
        "{report:?}"
    );
    report.assert_valid(600);
}

#[test]
fn compaction_under_load_keeps_locks() {
    let setup = Setup::new("restart-compaction", &[]);
    let mut node = setup.start();
    let mut holder = RawClient::with_id(node.address(), '1');
    let held = holder.acquire("A held 600 5");
    let mut waiter = RawClient::with_id(node.address(), '2');
    waiter.send_line("A held 600 0 #1");
    until_waiting(&mut holder, "held", 1);

    // Long keys fill the journal quickly.
    let mut client = node.connect();
    let pad = "k".repeat(480);
    let started = Instant::now();
    // The first segment is number 1, so this takes two compactions.
    while list(&setup.journal())[0] < setup.journal().join("0000000003") {
        assert!(started.elapsed() < 4 * TIMEOUT, "too few compactions");
        let lines: String = (0..1000)
            .map(|number| format!("A {pad}-{number} 600 5\n"))
            .collect();
        client.send(lines.as_bytes());

        let mut release = String::new();
        for number in 0..1000 {
            let token = token(&client.read_line());
            release.push_str(&format!("R {pad}-{number} {token}\n"));
        }

        client.send(release.as_bytes());
        (0..1000).for_each(|_| assert!(client.read_line().ends_with(" ok")));
        // Keep the holder's connection from becoming idle.
        holder.request("P");
    }

    let last = client.acquire("A last 600 5");
    node.kill();
    node = setup.start();
    let mut client = node.connect();
    assert_reply(&mut client, "I held", &format!("I held held {held} "));
    assert_reply(&mut client, "I last", &format!("I last held {last} "));

    // The waiter retries its request, and is granted the lock next.
    let mut waiter = RawClient::with_id(node.address(), '2');
    waiter.send_line("A held 600 0 #1.2");
    assert_eq!(client.request(&format!("R held {held}")), "R held ok");
    assert!(token(&waiter.read_line()) > last);
}

#[test]
fn waiters_keep_positions_within_grace() {
    let setup = Setup::new("restart-grace", &[]);
    let mut node = setup.start();
    let mut holder = node.connect();
    let held = holder.acquire("A k 600 5");
    for (position, digit) in ['1', '2', '3'].into_iter().enumerate() {
        let mut waiter = RawClient::with_id(node.address(), digit);
        waiter.send_line("A k 600 0 #1");
        until_waiting(&mut holder, "k", position + 1);
        // Keep the connection open until the kill.
        std::mem::forget(waiter);
    }

    node.signal(Signal::KILL);
    node.status();
    node = setup.start();

    // The waiters retry in reverse order, and the first one never does.
    let mut third = RawClient::with_id(node.address(), '3');
    third.send_line("A k 600 0 #1.2");
    let mut second = RawClient::with_id(node.address(), '2');
    second.send_line("A k 600 0 #1.2");
    let mut client = node.connect();
    until_waiting(&mut client, "k", 3);

    // The listing has the first waiter too, unless its `failover_grace` has already run out.
    assert_reply(&mut client, "W k 10", "w k 1");
    let mut rows = 1;
    while !client.read_line().starts_with("W ") {
        rows += 1;
    }
    assert!((2..=3).contains(&rows));

    // The first waiter loses its position.
    until_waiting(&mut client, "k", 2);

    // The other two are granted in their original order.
    assert_eq!(client.request(&format!("R k {held}")), "R k ok");
    let next = token(&second.read_line());
    assert_eq!(client.request(&format!("R k {next}")), "R k ok");
    assert!(token(&third.read_line()) > next);
}

#[test]
fn graceful_stop_keeps_locks_and_queues() {
    let setup = Setup::new("restart-graceful", &["--journal-sync", "batch"]);
    let mut node = setup.start();
    let mut holder = RawClient::with_id(node.address(), '1');
    let held = holder.acquire("A k 600 5 #1");
    let mut waiter = RawClient::with_id(node.address(), '2');
    waiter.send_line("A k 600 0 #1");
    until_waiting(&mut holder, "k", 1);

    node.signal(Signal::INT);
    assert!(waiter.read_line().starts_with("E A k unavailable #1"));
    drop((holder, waiter));
    assert!(node.status().success());

    // After the restart, a new waiter arrives before the old one retries.
    let node = setup.start();
    let mut late = RawClient::with_id(node.address(), '3');
    late.send_line("A k 600 0 #1");
    let mut client = node.connect();
    until_waiting(&mut client, "k", 2);

    let mut waiter = RawClient::with_id(node.address(), '2');
    waiter.send_line("A k 600 0 #1.2");

    // The old waiter is still first.
    assert_eq!(client.request(&format!("R k {held}")), "R k ok");
    token(&waiter.read_line());
    late.expect_no_reply();
}

fn http_get(admin: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(admin).expect("connect");
    let request = format!("GET {path} HTTP/1.0\r\nhost: {admin}\r\n\r\n");
    stream.write_all(request.as_bytes()).expect("send request");

    let mut response = String::new();
    stream.read_to_string(&mut response).expect("read response");
    assert!(
        response.starts_with("HTTP/1.0 200 ") || response.starts_with("HTTP/1.1 200 "),
        "{response}"
    );
    response
}

#[test]
fn full_disk_discards_journal_until_repaired() {
    let setup = Setup::new("restart-full", &[]);
    let admin = free_address().to_string();
    let mut node = setup.start_logged(&["--admin", &admin]);
    let mut client = node.connect();
    let before = client.acquire("A before 600 5");
    setup.segment();

    // With a full disk, the node discards its journal and keeps serving.
    limit_file_size(&node, FULL_DISK);
    for number in 0..100 {
        let token = client.acquire(&format!("A key-{number} 600 5"));
        assert_eq!(
            client.request(&format!("R key-{number} {token}")),
            format!("R key-{number} ok")
        );
    }
    wait_for("journal removal", || {
        list(&setup.journal()).is_empty().then_some(())
    });
    assert_eq!(setup.wait_logged("journal write failed"), 1);

    // It reports the problem, but stays ready and healthy.
    let metrics = http_get(&admin, "/metrics");
    assert!(
        metrics.contains("\nfairlock_journal_healthy 0\n"),
        "{metrics}"
    );
    assert!(
        metrics.contains("\nfairlock_journal_errors_total "),
        "{metrics}"
    );
    assert!(
        !metrics.contains("\nfairlock_journal_errors_total 0\n"),
        "{metrics}"
    );

    let ready = http_get(&admin, "/readyz");
    assert!(
        ready.contains("ready: active, but journal writes are failing"),
        "{ready}"
    );
    assert!(http_get(&admin, "/healthz").ends_with("ok\n"));
    assert!(client.request("S").contains(" problem=journal"));

    let after = client.acquire("A after 600 5");

    // After the repair, the journal also covers the locks from the outage.
    limit_file_size(&node, None);
    setup.wait_logged("journal writes resumed");
    assert!(!client.request("S").contains(" problem="));
    assert!(http_get(&admin, "/metrics").contains("\nfairlock_journal_healthy 1\n"));
    assert!(http_get(&admin, "/readyz").ends_with("ready: active\n"));
    let last = client.acquire("A last 600 5");

    node.kill();
    let node = setup.start();
    let mut client = node.connect();

    for (key, token) in [("before", before), ("after", after), ("last", last)] {
        assert_reply(
            &mut client,
            &format!("I {key}"),
            &format!("I {key} held {token} "),
        );
    }
}

#[test]
fn full_disk_rejects_grants_in_batch_mode() {
    let setup = Setup::new("restart-full-batch", &["--journal-sync", "batch"]);
    let mut node = setup.start_logged(&[]);
    let mut client = node.connect();
    let mut waiter = node.connect();
    let before = client.acquire("A before 600 5");
    let released = client.acquire("A released 600 5");
    waiter.send_line("A released 600 0");
    until_waiting(&mut client, "released", 1);
    setup.segment();

    limit_file_size(&node, FULL_DISK);
    // The first grant is already in the table when its write fails.
    assert_reply(&mut client, "A first 600 5", "E A first unavailable");
    assert_reply(&mut client, "A second 600 5", "E A second unavailable");
    assert_reply(
        &mut client,
        &format!("K before {before} 900"),
        "E K before unavailable",
    );
    assert_reply(
        &mut client,
        &format!("R released {released}"),
        "R released ok",
    );
    assert!(waiter.read_line().starts_with("E A released unavailable"));
    setup.wait_logged("journal write failed, rejecting grants and renewals");
    assert!(client.request("S").contains(" problem=journal"));
    // Rejected grants are revoked after the reconnect grace.
    for request in ["I first", "I released"] {
        until(&mut client, request, |reply| reply.contains(" free "));
    }

    limit_file_size(&node, None);
    setup.wait_logged("journal writes resumed");
    let after = client.acquire("A after 600 5");

    // A restart during a failure keeps every acknowledged grant.
    limit_file_size(&node, FULL_DISK);
    assert_reply(
        &mut client,
        &format!("K after {after} 900"),
        "E K after unavailable",
    );
    node.kill();
    let node = setup.start();
    let mut client = node.connect();
    assert_reply(&mut client, "I before", &format!("I before held {before} "));
    assert_reply(&mut client, "I after", &format!("I after held {after} "));
    assert_reply(&mut client, "I released", "I released free ");
}

#[test]
fn torn_write_is_discarded() {
    let setup = Setup::new("restart-torn", &[]);
    let mut node = setup.start();
    let segment = setup.segment();
    let mut client = node.connect();
    let held = client.acquire("A k 600 5");
    client.acquire("A torn 600 5");
    node.kill();

    // Cut off the end of the last record.
    let bytes = fs::read(&segment).expect("read segment");
    fs::write(&segment, &bytes[..bytes.len() - 5]).expect("write segment");

    let node = setup.start_logged(&[]);
    let mut client = node.connect();
    assert_reply(&mut client, "I k", &format!("I k held {held} "));
    assert_reply(&mut client, "I torn", "I torn free ");
    setup.wait_logged("truncated incomplete journal write");
}

#[test]
fn corrupt_journal_is_rejected() {
    let setup = Setup::new("restart-corrupt", &[]);
    let mut node = setup.start();
    let segment = setup.segment();
    let mut client = node.connect();
    for number in 0..20 {
        client.acquire(&format!("A k{number} 600 5"));
    }
    node.kill();

    let valid = fs::read(&segment).expect("read segment");
    let mut damaged = valid.clone();
    damaged[valid.len() / 2] ^= 1;

    for (bytes, reason) in [
        (&damaged[..], "followed by valid records"),
        (b"", "invalid journal header"),
        (b"unrelated text\n", "invalid journal header"),
    ] {
        fs::write(&segment, bytes).expect("write segment");
        let error = setup.start_error();
        assert!(error.contains(reason), "{error}");
    }

    // The refusals left the other files usable.
    fs::write(&segment, valid).expect("write segment");
    assert_reply(&mut setup.start().connect(), "I k19", "I k19 held ");
}

#[test]
fn newer_data_is_rejected_and_left_unchanged() {
    let setup = Setup::new("restart-newer", &[]);
    let mut node = setup.start();
    node.connect().acquire("A k 600 5");
    let term = setup.dir.join("term");
    let segment = setup.segment();
    node.kill();

    for (file, kind) in [(&segment, "journal"), (&term, "term file")] {
        let valid = fs::read(file).expect("read file");
        fs::write(file, format!("fairlock {kind}, version 99\n")).expect("write file");
        let error = setup.refusal();
        assert!(error.contains("unsupported format version 99"), "{error}");
        assert!(error.trim_end().ends_with("that wrote them"), "{error}");
        fs::write(file, valid).expect("write file");
    }

    assert_reply(&mut setup.start().connect(), "I k", "I k held ");
}

#[test]
fn other_nodes_journal_is_rejected() {
    let setup = Setup::new("restart-other", &[]);
    let mut cluster = fairlock_test_support::Cluster::start(1);
    RawClient::connect(cluster.address(0)).acquire("A k 600 5");
    cluster.kill(0);
    fs::rename(cluster.data_dir(0).join("journal"), setup.journal()).expect("move journal");

    let error = setup.start_error();
    assert!(error.contains(&cluster.address(0).to_string()), "{error}");
}

#[test]
fn paging_continues_across_restarts() {
    // Returns the keys in one page of a listing.
    let page = |node: &Node, request: &str| -> Vec<String> {
        let mut client = node.connect();
        client.send_line(request);
        std::iter::from_fn(|| {
            let line = client.read_line();
            let key = line.strip_prefix("l ")?.split(' ').next()?;
            Some(key.to_owned())
        })
        .collect()
    };

    let setup = Setup::new("restart-paging", &[]);
    let mut node = setup.start();
    let mut client = node.connect();
    for number in 0..300 {
        client.acquire(&format!("A k{number} 600 5"));
    }

    let all = page(&node, "L - 1000");
    let mut paged = page(&node, "L - 100");

    // The first restart reads the keys from the segment, and the second from a snapshot.
    for listed in [100, 200] {
        setup.segment();
        node.kill();
        node = setup.start();

        let last = &paged[listed - 1];
        paged.extend(page(&node, &format!("L - 100 after={last}")));
    }

    assert_eq!(paged, all);
}

#[test]
fn advanced_term_survives_kill() {
    /// The distance between tokens of consecutive terms.
    const TERM: u64 = 1 << 32;

    let dir = TempDir::new("raise");
    let mut last = 0_u64;
    for round in 0..5 {
        let mut node = Node::with_data_dir(dir.path());

        // No client has reported a token yet, so only the disk can supply the advanced term.
        let first = node.connect().acquire(&format!("A first{round} 30 5"));
        assert!(first > last, "{first} after {last}");

        // A token from 1,000 terms ahead makes the node advance its term.
        let mut client = node.connect();
        let seen = last.max(TERM) + 1000 * TERM;
        let reply = client.request(&format!("H 1 seen={seen}"));
        assert!(reply.starts_with("H 1 "), "{reply}");

        let token = client.acquire(&format!("A k{round} 30 5"));
        assert!(token > last + 999 * TERM, "{token} after {last}");
        last = token;
        node.kill();
    }
}
