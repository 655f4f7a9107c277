//! Concurrent clients that send random requests and disconnect at random points.
//!
//! The lines are those of `docs/protocol.md`: `A key lease wait` (acquire), `K` (renew),
//! `R` (release), `C` (cancel), `T` (timeout), `E` (error), and the queries `I`, `W` and `L`.

use crate::nodes::server_with;
use fairlock_test_support::{RawClient, until};
use std::collections::{BTreeSet, HashMap};
use std::net::SocketAddr;
use std::thread;
use std::time::Duration;

const CLIENTS: u64 = 16;
/// Fewer keys than clients, so that they compete.
const KEYS: u64 = 8;
const CONNECTIONS_PER_CLIENT: u32 = 30;
/// Each connection sends fewer requests than this.
const REQUEST_LIMIT: u64 = 60;

/// The leases and waits, in seconds. They are short, so that many of them end during the test.
const LEASES: &[&str] = &["0.02", "0.05", "0.2"];
const WAITS: &[&str] = &["-", "0.01", "0.05", "0.2"];

/// A valid token that the server never grants, for a key that the client does not hold.
const STALE_TOKEN: u64 = 1;

/// A linear congruential generator, with the constants of Knuth's MMIX.
struct Random(u64);

impl Random {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        // The low bits have short periods.
        (self.0 >> 33) % end
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    fn pick(&mut self, choices: &[&'static str]) -> &'static str {
        let index = self.below(choices.len() as u64);
        choices[index as usize]
    }
}

/// The scope within which a tag identifies a request.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Origin {
    /// All connections that have sent this client ID.
    ClientId(u64),
    /// One connection without a client ID.
    Anonymous { client: u64, connection: u32 },
}

/// Identifies an acquire and its retries, which may all receive the same token.
#[derive(Debug, PartialEq)]
struct RequestId {
    origin: Origin,
    tag: String,
}

struct Grant {
    token: u64,
    request: RequestId,
}

/// A client that makes several connections, one after another.
struct RandomClient {
    number: u64,
    random: Random,
    last_tag: u64,
    /// The tags of the current connection's new acquires that have not ended yet.
    unanswered: BTreeSet<String>,
    /// The last token received for each key. Its lease may have expired.
    held: HashMap<String, u64>,
    grants: Vec<Grant>,
}

impl RandomClient {
    /// Runs one client, and returns its grants.
    fn run(address: SocketAddr, number: u64) -> Vec<Grant> {
        let mut client = RandomClient {
            number,
            random: Random(number + 1),
            last_tag: 0,
            unanswered: BTreeSet::new(),
            held: HashMap::new(),
            grants: Vec::new(),
        };
        for index in 0..CONNECTIONS_PER_CLIENT {
            client.use_connection(RawClient::connect(address), index);
        }
        client.grants
    }

    fn use_connection(&mut self, mut connection: RawClient, index: u32) {
        let is_anonymous = self.random.one_in(3);
        let origin = if is_anonymous {
            Origin::Anonymous {
                client: self.number,
                connection: index,
            }
        } else {
            Origin::ClientId(self.number)
        };
        if let Origin::ClientId(id) = origin {
            connection.request(&format!("H 1 id={id:032x} name=storm"));
        }

        // Pipeline all requests.
        self.unanswered.clear();
        let count = self.random.below(REQUEST_LIMIT);
        let mut lines = String::new();
        for _ in 0..count {
            self.write_request(&mut lines);
        }
        connection.send(lines.as_bytes());

        let abandons_replies = self.random.one_in(4);
        if abandons_replies {
            return;
        }

        while !self.unanswered.is_empty() {
            let reply = connection.read_line();
            self.handle_reply(&reply, origin);
        }

        let half_closes = self.random.one_in(3);
        if half_closes {
            connection.shutdown_write();
        }
    }

    /// Appends a random request to `lines`.
    fn write_request(&mut self, lines: &mut String) {
        let key = format!("k{}", self.random.below(KEYS));
        // The weights of the kinds, the attempt numbers and the row limits are arbitrary.
        let kind = self.random.below(10);
        let request = match kind {
            // A new acquire.
            0..=3 => {
                self.last_tag += 1;
                let tag = format!("#{}", self.last_tag);
                self.unanswered.insert(tag.clone());

                let lease = self.random.pick(LEASES);
                let wait = self.random.pick(WAITS);
                format!("A {key} {lease} {wait} {tag}\n")
            }
            // A retry of an earlier tag, possibly with another key. The server may drop it as
            // outdated, so no reply is awaited.
            4 if self.last_tag > 0 => {
                let retried = 1 + self.random.below(self.last_tag);
                let attempt = 1 + self.random.below(3);
                format!("A {key} 0.05 0.05 #{retried}.{attempt}\n")
            }
            // A cancellation of an earlier tag, or of the next one.
            5 => {
                let cancelled = 1 + self.random.below(self.last_tag + 1);
                format!("C {key} #{cancelled}\n")
            }
            // The queries.
            6 => format!("I {key}\nW {key} 3\nL - 5\n"),
            // A renewal.
            7 => {
                let token = self.last_token(&key);
                format!("K {key} {token} 0.05\n")
            }
            // A release.
            _ => {
                let token = self.last_token(&key);
                self.held.remove(&key);
                format!("R {key} {token}\n")
            }
        };
        lines.push_str(&request);
    }

    fn last_token(&self, key: &str) -> u64 {
        self.held.get(key).copied().unwrap_or(STALE_TOKEN)
    }

    fn handle_reply(&mut self, reply: &str, origin: Origin) {
        let fields: Vec<&str> = reply.split(' ').collect();
        // The tag, without its attempt number.
        let tag = fields
            .last()
            .and_then(|tag| tag.split('.').next())
            .unwrap_or_default();

        match fields[..] {
            ["A", key, token, ..] => {
                self.unanswered.remove(tag);
                let token = token.parse().expect("a token");
                self.held.insert(key.to_owned(), token);

                let tag = tag.to_owned();
                let request = RequestId { origin, tag };
                self.grants.push(Grant { token, request });
            }
            ["T", ..] | ["C", _, "ok", ..] => {
                self.unanswered.remove(tag);
            }
            ["E", ..] => panic!("{reply}"),
            _ => {}
        }
    }
}

#[test]
fn random_clients_get_unique_tokens_and_leave_no_locks_or_waiters() {
    // As short as the leases, so that the waiters of closed connections also expire in the test.
    let server = server_with(|settings| settings.reconnect_grace = Duration::from_millis(50));
    let address = server.address();
    let clients: Vec<_> = (0..CLIENTS)
        .map(|number| thread::spawn(move || RandomClient::run(address, number)))
        .collect();

    let mut grants = Vec::new();
    for client in clients {
        grants.extend(client.join().expect("client thread"));
    }

    // The clients send thousands of acquires. Few grants would mean that little was tested.
    assert!(grants.len() > 100, "only {} grants", grants.len());

    // Each token belongs to one request.
    let mut owners: HashMap<u64, RequestId> = HashMap::new();
    for Grant { token, request } in grants {
        if let Some(owner) = owners.get(&token) {
            assert_eq!(&request, owner, "token {token} was granted twice");
        }
        owners.insert(token, request);
    }

    // All leases and waits are at most 0.2 s, so only the watcher's connection may remain.
    let mut watcher = RawClient::connect(address);
    until(&mut watcher, "S", |reply| {
        reply.contains(" held=0 waiting=0 connections=1 ")
    });
    assert_eq!(watcher.request("L - 10"), "L - 0");
}
