//! The round trips and the memory that `locks`, `release --force` and `evict` need for many locks.

use super::json;
use crate::support::Server;
use fairlock::__internal::DEFAULT_ROWS;
use fairlock_test_support::{RawClient, fairlock, outcome};
use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

/// Acquires each of `keys` with `options`. The locks stay held, without renewal.
fn acquire_all(client: &mut RawClient, keys: &[String], options: &str) {
    for batch in keys.chunks(500) {
        let requests = batch.iter().map(|key| format!("A {key} 3600 -{options}\n"));
        client.send(requests.collect::<String>().as_bytes());
        for _ in batch {
            let reply = client.read_line();
            assert!(reply.starts_with("A "), "{reply}");
        }
    }
}

fn numbered_keys(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("key:{number}")).collect()
}

/// A proxy that forwards the requests about single keys only in batches of a fixed size. A command
/// that waits for a reply before it has sent a whole batch never finishes.
struct BatchingProxy {
    batch_size: usize,
    /// The requests that are held back, each with its connection to the server.
    held: Mutex<Vec<(Arc<TcpStream>, String)>>,
}

impl BatchingProxy {
    /// Returns the address for clients.
    fn start(server: &Server, batch_size: usize) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("an address").to_string();
        let target = server.address.clone();
        let held = Mutex::default();
        let proxy = Arc::new(BatchingProxy { batch_size, held });

        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let server = TcpStream::connect(&target).expect("a connection");
                let mut replies = server.try_clone().expect("a socket");
                let mut output = client.try_clone().expect("a socket");
                thread::spawn(move || io::copy(&mut replies, &mut output));

                let proxy = proxy.clone();
                thread::spawn(move || proxy.forward_requests(client, &Arc::new(server)));
            }
        });
        address
    }

    fn forward_requests(&self, client: TcpStream, server: &Arc<TcpStream>) -> io::Result<()> {
        for line in BufReader::new(client).lines() {
            let line = line? + "\n";
            let mut held = self.held.lock().expect("no panic");
            if line.starts_with("L ") || !line.contains(" key:") {
                server.as_ref().write_all(line.as_bytes())?;
                continue;
            }

            held.push((server.clone(), line));
            if held.len() == self.batch_size {
                for (server, line) in held.drain(..) {
                    server.as_ref().write_all(line.as_bytes())?;
                }
            }
        }
        Ok(())
    }
}

#[test]
fn requests_for_shared_keys_are_pipelined() {
    let server = Server::start();
    let mut holder = RawClient::connect(&server.address);
    let keys = numbered_keys(100);
    acquire_all(&mut holder, &keys, " mode=shared");
    acquire_all(&mut holder, &keys, " mode=shared");

    // A command lists the holders of all keys in one batch, and ends the 200 grants in two.
    let proxy = BatchingProxy::start(&server, keys.len());
    for (line, expected) in [
        ("locks --user=nobody --json", r#"{"locks":[],"count":0}"#),
        ("evict --prefix=key: --yes", "evicted 200 of 200 locks"),
        (
            "release --force --prefix=key: --yes",
            "released 200 of 200 locks",
        ),
    ] {
        let mut command = fairlock(line.split(' '));
        command.env("FAIRLOCK_SERVERS", &proxy);
        let result = outcome(command);
        assert!(result.out.starts_with(expected), "{line}: {result:?}");
    }
}

#[test]
fn holders_are_listed_across_pages_and_batches() {
    let server = Server::start();
    let mut holder = RawClient::connect(&server.address);
    // Each key needs two pages, and their first pages do not fit in one batch.
    let keys = numbered_keys(11);
    let holders_per_key = DEFAULT_ROWS as usize + 1;
    for _ in 0..holders_per_key {
        acquire_all(&mut holder, &keys, " mode=shared");
    }

    let total = keys.len() * holders_per_key;
    let result = server.run(&["release", "--force", "--prefix=key:", "--yes"]);
    assert_eq!(result.out, format!("released {total} of {total} locks\n"));
    assert_eq!(json(&server.run(&["locks", "--json"]).out)["count"], 0);
}

/// Returns the peak memory of a command at the time that it starts to print. Its output must exceed
/// the capacity of a pipe, so that it cannot exit before.
#[cfg(target_os = "linux")]
fn peak_memory(server: &Server, line: &str) -> u64 {
    use fairlock_test_support::Process;
    use std::io::Read;

    let (mut output, writer) = io::pipe().expect("a pipe");
    let mut command = server.fairlock(line.split(' '));
    command.stdout(writer);
    let process = Process::start(command);

    output.read_exact(&mut [0]).expect("output");
    process.peak_rss_without_files()
}

#[cfg(target_os = "linux")]
#[test]
fn listing_needs_less_memory_per_key_than_the_server() {
    /// The server needs about 120 bytes for a short key.
    const MAX_BYTES_PER_KEY: u64 = 120;
    const FEW: usize = 3_000;
    const MANY: usize = 33_000;

    let server = Server::start();
    let mut holder = RawClient::connect(&server.address);
    let keys = numbered_keys(MANY);
    let lines = ["locks", "locks --json", "release --force --prefix=key:"];

    // Compare two sizes, to leave out the memory that every command needs.
    acquire_all(&mut holder, &keys[..FEW], "");
    let baselines = lines.map(|line| peak_memory(&server, line));
    acquire_all(&mut holder, &keys[FEW..], "");

    for (line, baseline) in lines.into_iter().zip(baselines) {
        let growth = peak_memory(&server, line).saturating_sub(baseline);
        let per_key = growth / (MANY - FEW) as u64;
        assert!(per_key <= MAX_BYTES_PER_KEY, "{line}: {per_key} bytes");
    }
}
