//! Measures a node's TLS handshakes per second of CPU time, with each kind of key, and reports
//! the median of three rounds. It needs `openssl`.
//!
//! ```sh
//! cargo build --release -p fairlock-server
//! cargo run --release -p fairlock-processes --example handshakes
//! ```

use fairlock::__internal::Block;
use fairlock::Client;
use fairlock_processes::event_loop_time;
use fairlock_test_support::{Node, TempDir, allow_open_files, certificates, eventually};
use std::collections::VecDeque;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

/// The name of each kind of key, and its arguments for `openssl req -newkey`.
const KEYS: [(&str, &str); 6] = [
    ("P-384", "ec -pkeyopt ec_paramgen_curve:P-384"),
    ("P-256", "ec -pkeyopt ec_paramgen_curve:P-256"),
    ("Ed25519", "ed25519"),
    ("RSA 2048", "rsa:2048"),
    ("RSA 3072", "rsa:3072"),
    ("RSA 4096", "rsa:4096"),
];

const ROUNDS: usize = 3;

const CLIENTS: u64 = 100;

/// A client with a single server address opens two connections.
const CONNECTIONS: u64 = 2 * CLIENTS;

const FLOOD_TIME: Duration = Duration::from_secs(3);

/// The flood closes a dial after this many later ones. The number exceeds the listener's backlog,
/// because a real client also waits for longer than a node needs to accept a full backlog.
const OPEN_DIALS: usize = 6000;

/// A dial that finds the backlog full would otherwise stop the flood for a second.
const DIAL_TIMEOUT: Duration = Duration::from_millis(2);

/// Enough for [`OPEN_DIALS`], with room for the process's other files.
const OPEN_FILES: u64 = 8192;

/// More than the size of a client's first TLS message.
const MAX_HELLO_BYTES: usize = 4096;

/// The rates of a flood, per second of the node's CPU time.
struct FloodRates {
    /// Only the answers that arrive before their dial is closed.
    answers: f64,
    dials: f64,
}

fn main() {
    allow_open_files(OPEN_FILES);
    let dir = TempDir::new("handshakes");
    let certificate = dir.file("node.pem");
    let key = dir.file("node.key");

    for (name, kind) in KEYS {
        certificates::write_self_signed(kind, certificate.as_ref(), key.as_ref());
        measure(name, &certificate, &key);
    }
}

fn measure(name: &str, certificate: &str, key: &str) {
    // The certificate is self-signed, so it is also the authority.
    let ca = certificate;
    let arguments = ["--tls-cert", certificate, "--tls-key", key];
    let start = || Node::with_metrics(&arguments);
    let hello = client_hello(ca);

    // Each measurement gets a new node.
    let mut answer_rates = Vec::new();
    let mut dial_rates = Vec::new();
    let mut connection_rates = Vec::new();
    for _ in 0..ROUNDS {
        let rates = flood(&start(), &hello);
        answer_rates.push(rates.answers);
        dial_rates.push(rates.dials);
        connection_rates.push(connect(&start(), ca));
    }

    let connections = median(connection_rates);
    let answers = median(answer_rates);
    let dials = median(dial_rates);
    println!(
        "{name}: {connections:.0} connections/s; {answers:.0} answers/s to {dials:.0} dials/s"
    );
}

fn median(mut rates: Vec<f64>) -> f64 {
    rates.sort_by(f64::total_cmp);
    rates[rates.len() / 2]
}

/// Returns the connections that clients establish per second of the node's CPU time. Each includes
/// the TLS handshake and the `H` request.
fn connect(node: &Node, ca: &str) -> f64 {
    let before = event_loop_time(node);
    let connect_client = |_| {
        let builder = Client::builder().servers(node.address()).ca_file(ca);
        let client = builder.build().expect("a client");
        client.connected().block().expect("connect");
        client
    };
    let _clients: Vec<_> = (0..CLIENTS).map(connect_client).collect();
    eventually("all connections", || {
        node.metric("fairlock_connections_open") == CONNECTIONS
    });

    CONNECTIONS as f64 / (event_loop_time(node) - before).as_secs_f64()
}

/// Dials as fast as possible for [`FLOOD_TIME`], and sends `hello` on each connection.
fn flood(node: &Node, hello: &[u8]) -> FloodRates {
    let start = Instant::now();
    let before = event_loop_time(node);
    let mut open = VecDeque::new();
    let mut answers = 0;
    let mut dials = 0;
    while start.elapsed() < FLOOD_TIME {
        let Ok(mut socket) = TcpStream::connect_timeout(&node.address(), DIAL_TIMEOUT) else {
            continue;
        };

        // The node may already have closed the socket.
        let _ = socket.write_all(hello);
        open.push_back(socket);
        dials += 1;

        if open.len() > OPEN_DIALS {
            let oldest = open.pop_front().expect("the queue is not empty");
            answers += u32::from(is_answered(&oldest));
            reset(oldest);
        }
    }

    // Stop the node, so that it answers no more dials while the open ones are counted.
    node.pause();
    let seconds = (event_loop_time(node) - before).as_secs_f64();
    for socket in open {
        answers += u32::from(is_answered(&socket));
        reset(socket);
    }

    FloodRates {
        answers: f64::from(answers) / seconds,
        dials: f64::from(dials) / seconds,
    }
}

/// Returns whether the node has sent anything, without waiting.
fn is_answered(socket: &TcpStream) -> bool {
    socket.set_nonblocking(true).expect("set socket option");
    socket.peek(&mut [0]).is_ok_and(|len| len > 0)
}

/// Closes a connection with a reset, which leaves no port in `TIME_WAIT`.
fn reset(socket: TcpStream) {
    rustix::net::sockopt::set_socket_linger(&socket, Some(Duration::ZERO)).expect("set linger");
}

/// Records a client's first message. Replaying it costs the flood no cryptography.
fn client_hello(ca: &str) -> Vec<u8> {
    let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
    let builder = Client::builder().servers(listener.local_addr().expect("an address"));
    let _client = builder.ca_file(ca).build().expect("a client");

    let (mut socket, _) = listener.accept().expect("accept");
    let mut hello = vec![0; MAX_HELLO_BYTES];
    let len = socket.read(&mut hello).expect("read");
    hello.truncate(len);
    hello
}
