//! Concurrent clients that send random requests and disconnect at random points.

use crate::nodes::server_with;
use fairlock_test_support::{RawClient, until};
use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

/// A deterministic random number generator.
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }
}

/// A client that makes several connections, one after another.
struct RandomClient {
    number: u64,
    random: Random,
    last_tag: u64,
    /// The last token received for each key. Its lease may have expired.
    held: HashMap<String, u64>,
    /// Each token received, with an identifier of its request.
    grants: Vec<(u64, String)>,
}

impl RandomClient {
    /// Runs one client, and returns its grants.
    fn run(address: SocketAddr, number: u64) -> Vec<(u64, String)> {
        let mut client = RandomClient {
            number,
            random: Random(number + 1),
            last_tag: 0,
            held: HashMap::new(),
            grants: Vec::new(),
        };
        for _ in 0..30 {
            client.use_connection(RawClient::connect(address));
        }
        client.grants
    }

    fn use_connection(&mut self, mut connection: RawClient) {
        let has_id = self.random.below(3) > 0;
        if has_id {
            connection.request(&format!("H 1 id={:032x} name=storm", self.number));
        }

        let mut lines = String::new();
        let mut unanswered = BTreeSet::new();
        for _ in 0..self.random.below(60) {
            lines += &self.next_request(&mut unanswered);
        }
        connection.send(lines.as_bytes());

        if self.random.below(4) == 0 {
            // Disconnect with replies in flight.
            return;
        }

        while !unanswered.is_empty() {
            self.handle_reply(&connection.read_line(), has_id, &mut unanswered);
        }
        if self.random.below(3) == 0 {
            connection.shutdown_write();
        }
    }

    /// Returns a random request. The tag of a new acquire is added to `unanswered`.
    fn next_request(&mut self, unanswered: &mut BTreeSet<String>) -> String {
        let random = &mut self.random;
        let key = format!("k{}", random.below(8));
        match random.below(10) {
            0..=3 => {
                self.last_tag += 1;
                let tag = self.last_tag;
                let lease = ["0.02", "0.05", "0.2"][random.below(3) as usize];
                let wait = ["-", "0.01", "0.05", "0.2"][random.below(4) as usize];
                unanswered.insert(format!("#{tag}"));
                format!("A {key} {lease} {wait} #{tag}\n")
            }
            4 if self.last_tag > 0 => {
                let retried = 1 + random.below(self.last_tag);
                let attempt = 1 + random.below(3);
                format!("A {key} 0.05 0.05 #{retried}.{attempt}\n")
            }
            5 => {
                let cancelled = 1 + random.below(self.last_tag + 1);
                format!("C {key} #{cancelled}\n")
            }
            6 => format!("I {key}\nW {key} 3\nL - 5\n"),
            7 => {
                let token = self.held.get(&key).copied().unwrap_or(1);
                format!("K {key} {token} 0.05\n")
            }
            _ => {
                let token = self.held.remove(&key).unwrap_or(1);
                format!("R {key} {token}\n")
            }
        }
    }

    fn handle_reply(&mut self, reply: &str, has_id: bool, unanswered: &mut BTreeSet<String>) {
        let fields: Vec<&str> = reply.split(' ').collect();
        let tag = fields
            .last()
            .and_then(|tag| tag.split('.').next())
            .unwrap_or_default();

        match fields[..] {
            ["A", key, token, ..] => {
                unanswered.remove(tag);
                let token = token.parse().expect("a token");
                // Without a client ID, a tag does not identify a request. A token that is granted
                // to two such requests therefore counts as one grant.
                let request_id = if has_id {
                    format!("{}{tag}", self.number)
                } else {
                    format!("{token}")
                };
                self.grants.push((token, request_id));
                self.held.insert(key.to_owned(), token);
            }
            ["T", ..] | ["C", _, "ok", ..] => {
                unanswered.remove(tag);
            }
            ["E", ..] => panic!("{reply}"),
            _ => {}
        }
    }
}

#[test]
fn random_clients_leave_no_state() {
    let server = server_with(|settings| settings.reconnect_grace = Duration::from_millis(50));
    let address = server.address();
    let clients: Vec<_> = (0..16)
        .map(|number| thread::spawn(move || RandomClient::run(address, number)))
        .collect();

    let mut owners: HashMap<u64, String> = HashMap::new();
    let mut count = 0;
    for client in clients {
        for (token, request_id) in client.join().expect("client thread") {
            count += 1;
            let owner = owners.entry(token).or_insert_with(|| request_id.clone());
            assert_eq!(*owner, request_id, "token {token} was granted twice");
        }
    }

    // The clients send thousands of acquires. Few grants would mean that little was tested.
    assert!(count > 100, "only {count} grants");

    // All leases and waits are at most 0.2 s, so nothing may remain.
    let mut watcher = RawClient::connect(address);
    until(&mut watcher, "S", |reply| {
        reply.contains(" held=0 waiting=0 connections=1 ")
    });
    assert_eq!(watcher.request("L - 10"), "L - 0");
}
