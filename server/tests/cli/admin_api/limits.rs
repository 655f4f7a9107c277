//! An exceeded limit is counted exactly once in the metrics.

use super::AdminServer;
use super::http::connect;
use fairlock::__internal::Block;
use fairlock::{Client, Error};
use fairlock_test_support::{TIMEOUT, TempDir, certificates, eventually};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

impl AdminServer {
    /// Returns the non-zero limit counters.
    fn reached(&self) -> Vec<(String, f64)> {
        let scrape = self.scrape();
        let begin = "fairlock_limits_reached_total{limit=\"";
        let limits = scrape.samples.iter().filter_map(|(series, count)| {
            let name = series.strip_prefix(begin)?.strip_suffix("\"}")?;
            (*count > 0.0).then(|| (name.to_owned(), *count))
        });
        limits.collect()
    }

    fn limited(limit: &str, value: &str) -> AdminServer {
        let argument = format!("--{}", limit.replace('_', "-"));
        AdminServer::start(&["--admin", "127.0.0.1:0", &argument, value], &[])
    }

    fn assert_reached_once(&self, limit: &str) {
        assert_eq!(self.reached(), [(limit.to_owned(), 1.0)]);
    }
}

#[test]
fn memory_limit() {
    const MAX_MEMORY: f64 = 65_536.0;
    /// An upper bound on the charge for one request below: the engine's `REQUEST_BYTES` of 1344,
    /// plus three copies of a key of at most six bytes, rounded up.
    const REQUEST_MEMORY: f64 = 1364.0;

    let server = AdminServer::limited("max_memory", "64KiB");
    let mut client = server.client();

    let mut replies = (0..1000).map(|number| client.request(&format!("A k{number} 600 -")));
    let error = replies.find(|reply| !reply.starts_with("A "));
    let error = error.expect("a request is rejected");
    assert!(
        error.ends_with(" busy max_memory reached: 65536 bytes"),
        "{error}"
    );

    server.assert_reached_once("max_memory");
    let scrape = server.scrape();
    assert_eq!(scrape.value("fairlock_max_memory_bytes"), MAX_MEMORY);
    // The request that reaches the limit may exceed it by its own size.
    let used = scrape.value("fairlock_memory_used_bytes");
    assert!((MAX_MEMORY..MAX_MEMORY + REQUEST_MEMORY).contains(&used));
}

#[test]
fn connection_limit() {
    let server = AdminServer::limited("max_connections", "2");
    let mut clients = [server.client(), server.client()];
    for client in &mut clients {
        assert_eq!(client.request("P"), "P");
    }
    assert_eq!(server.reached(), []);

    let mut third = server.client();
    assert_eq!(third.read_line(), "E ? - busy max_connections reached: 2");
    third.expect_eof();
    server.assert_reached_once("max_connections");

    assert!(clients.iter_mut().all(|client| client.request("P") == "P"));
}

#[test]
fn idle_timeout() {
    let server = AdminServer::limited("idle_timeout", "0.1");
    let mut anonymous = server.client();
    let mut silent = server.client();
    let hello = silent.request(&format!("H 1 id={:032x}", 1));
    assert!(hello.starts_with("H 1 "));

    silent.expect_eof();
    server.assert_reached_once("idle_timeout");
    // The timeout applies only to connections with a client ID.
    assert_eq!(anonymous.request("P"), "P");
}

/// Opens a connection that stalls halfway through its ClientHello.
fn stalled(server: &AdminServer) -> TcpStream {
    let mut socket = connect(&server.address);
    // The headers of a 512-byte handshake record and of the ClientHello in it.
    let mut half = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03".to_vec();
    half.resize(256, 7);
    socket.write_all(&half).expect("connect");
    socket
}

fn wait_for_close(mut socket: TcpStream) {
    match socket.read(&mut [0; 16]) {
        Ok(count) => assert_eq!(count, 0),
        Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset),
    }
}

fn with_tls(dir: &TempDir, more: &[&str]) -> AdminServer {
    certificates::write_all(dir.path());
    let certificate = dir.file("server.pem");
    let key = dir.file("server.key");
    let tls = ["--tls-cert", &certificate, "--tls-key", &key];
    AdminServer::start(&[&["--admin", "127.0.0.1:0"], &tls[..], more].concat(), &[])
}

/// A client opens two connections. Each round waits for both, because the next flood would
/// otherwise evict the second handshake.
#[test]
fn stalled_handshakes_do_not_block_clients() {
    const MAX_HANDSHAKES: u32 = 10;
    const ROUNDS: u32 = 5;
    /// The stalled handshakes of each round.
    const FLOOD: u32 = 10 * MAX_HANDSHAKES;

    fairlock_test_support::allow_open_files(1024);
    let dir = TempDir::new("limit-stalled");
    let server = with_tls(&dir, &["--max-handshakes", &MAX_HANDSHAKES.to_string()]);
    let client = || {
        let client = Client::builder()
            .servers(&server.address)
            .ca_file(dir.file("ca.pem"));
        let client = client.build().expect("options");
        client.connected().block().map(|()| client)
    };

    let all_open = |clients: u32| {
        eventually("both connections of each client are open", || {
            server.scrape().value("fairlock_connections_open") == f64::from(2 * clients)
        });
    };

    let early = client().expect("connect");
    all_open(1);

    let acquire_and_release = |client: &Client| -> Result<(), Error> {
        client.acquire("k").block()?.release().block().map(|_| ())
    };
    let mut longest = Duration::ZERO;
    let mut sockets = Vec::new();
    for round in 0..ROUNDS {
        sockets.extend((0..FLOOD).map(|_| stalled(&server)));

        let begin = Instant::now();
        acquire_and_release(&early).expect("acquire and release");
        longest = longest.max(begin.elapsed());

        let late = client().unwrap_or_else(|error| panic!("round {round}: {error}"));
        acquire_and_release(&late).expect("acquire and release");
        all_open(2);
    }

    // The flood does not delay a client that is already connected.
    assert!(longest < Duration::from_secs(1), "{longest:?}");

    // The server closes every stalled connection.
    let begin = Instant::now();
    let stalled_count = sockets.len() as f64;
    sockets.into_iter().for_each(wait_for_close);
    assert!(begin.elapsed() < TIMEOUT);

    let scrape = server.scrape();
    let dropped = |reason: &str| {
        scrape.value(&format!(
            "fairlock_connections_dropped_total{{reason=\"{reason}\"}}"
        ))
    };
    assert_eq!(
        dropped("max_handshakes") + dropped("tls_error"),
        stalled_count
    );
    // Only the handshakes that fit within the limit can escape eviction, by timing out before the
    // next flood. The bound has one round to spare.
    let max_spared = f64::from((ROUNDS + 1) * MAX_HANDSHAKES);
    assert!(dropped("max_handshakes") >= stalled_count - max_spared);
    assert_eq!(
        dropped("max_handshakes"),
        scrape.value("fairlock_limits_reached_total{limit=\"max_handshakes\"}")
    );
}
