//! The limits of the lock port, and how the metrics count each time that one is reached.

use super::http::{connect, expect_closed};
use super::{AdminServer, Scrape};
use fairlock::__internal::Block;
use fairlock::{Client, Error};
use fairlock_test_support::{TIMEOUT, TempDir, certificates, eventually};
use std::collections::BTreeMap;
use std::io::Write;
use std::net::TcpStream;
use std::time::{Duration, Instant};

/// Starts a server with one option that sets a limit.
fn start_limited(option: &str, value: &str) -> AdminServer {
    AdminServer::start(&["--admin", "127.0.0.1:0", option, value], &[])
}

/// Returns the non-zero limit counters by the name of their limit.
fn limits_reached(scrape: &Scrape) -> BTreeMap<&str, f64> {
    let prefix = "fairlock_limits_reached_total{limit=\"";
    let limits = scrape.samples.iter().filter_map(|(series, &count)| {
        let name = series.strip_prefix(prefix)?.strip_suffix("\"}")?;
        (count > 0.0).then_some((name, count))
    });
    limits.collect()
}

/// Asserts that `limit` has been reached once, and no other limit at all.
#[track_caller]
fn assert_reached_once(server: &AdminServer, limit: &str) {
    let scrape = server.scrape();
    assert_eq!(limits_reached(&scrape), BTreeMap::from([(limit, 1.0)]));
}

#[test]
fn memory_limit_is_counted_once() {
    const MAX_MEMORY: f64 = 64.0 * 1024.0;
    /// The highest charge for one request below: the engine's `REQUEST_BYTES`, plus three copies of
    /// a key of at most four bytes.
    const REQUEST_MEMORY: f64 = 1344.0 + 3.0 * 4.0;
    /// Far more than the 50 or so requests that fit.
    const MAX_REQUESTS: usize = 1000;

    let server = start_limited("--max-memory", "64KiB");
    let mut client = server.client();

    // Acquire locks until the server rejects one.
    let mut reply = String::new();
    for number in 0..MAX_REQUESTS {
        reply = client.request(&format!("A k{number} 600 -"));
        if !reply.starts_with("A ") {
            break;
        }
    }
    assert!(
        reply.ends_with(&format!(" busy max_memory reached: {MAX_MEMORY} bytes")),
        "{reply}"
    );

    assert_reached_once(&server, "max_memory");
    let scrape = server.scrape();
    assert_eq!(scrape.value("fairlock_max_memory_bytes"), MAX_MEMORY);
    // The request that reaches the limit may exceed it by its own size.
    let used = scrape.value("fairlock_memory_used_bytes");
    assert!((MAX_MEMORY..MAX_MEMORY + REQUEST_MEMORY).contains(&used));
}

#[test]
fn connection_limit_is_counted_once() {
    let server = start_limited("--max-connections", "2");
    let mut clients = [server.client(), server.client()];
    for client in &mut clients {
        assert_eq!(client.request("P"), "P");
    }
    assert_eq!(limits_reached(&server.scrape()), BTreeMap::new());

    let mut third = server.client();
    assert_eq!(third.read_line(), "E ? - busy max_connections reached: 2");
    third.expect_eof();
    assert_reached_once(&server, "max_connections");

    // The earlier connections stay open.
    for client in &mut clients {
        assert_eq!(client.request("P"), "P");
    }
}

#[test]
fn idle_timeout_is_counted_once() {
    let server = start_limited("--idle-timeout", "0.1");
    let mut anonymous = server.client();
    let mut silent = server.client();
    let hello = silent.request(&format!("H 1 id={:032x}", 1));
    assert!(hello.starts_with("H 1 "));

    silent.expect_eof();
    assert_reached_once(&server, "idle_timeout");

    // The timeout applies only to connections with a client ID.
    assert_eq!(anonymous.request("P"), "P");
}

/// Opens a connection that stalls halfway through its ClientHello.
fn open_stalled(server: &AdminServer) -> TcpStream {
    const RECORD_BYTES: usize = 512;
    /// The headers of a handshake record of that size and of the ClientHello in it.
    const HEADERS: &[u8] = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03";
    /// An arbitrary byte.
    const FILLER: u8 = 7;

    let mut half = HEADERS.to_vec();
    half.resize(RECORD_BYTES / 2, FILLER);

    let mut socket = connect(&server.address);
    socket.write_all(&half).expect("write");
    socket
}

/// Writes certificates to `dir`, and starts a server whose lock port requires TLS.
fn start_with_tls(dir: &TempDir, more: &[&str]) -> AdminServer {
    certificates::write_all(dir.path());
    let certificate = dir.file("server.pem");
    let key = dir.file("server.key");
    let tls = ["--tls-cert", &certificate, "--tls-key", &key];
    AdminServer::start(&[&["--admin", "127.0.0.1:0"], &tls[..], more].concat(), &[])
}

fn connect_with_tls(server: &AdminServer, dir: &TempDir) -> Result<Client, Error> {
    let client = Client::builder()
        .servers(&server.address)
        .ca_file(dir.file("ca.pem"))
        .build()
        .expect("valid options");
    client.connected().block()?;
    Ok(client)
}

/// Waits until `count` clients have both of their connections open.
fn wait_for_clients(server: &AdminServer, count: u32) {
    eventually("both connections of each client are open", || {
        server.scrape().value("fairlock_connections_open") == f64::from(2 * count)
    });
}

#[track_caller]
fn acquire_and_release(client: &Client) {
    let lock = client.acquire("k").block().expect("acquire");
    lock.release().block().expect("release");
}

#[test]
fn stalled_handshakes_do_not_block_clients() {
    const MAX_HANDSHAKES: u32 = 10;
    /// The flood repeats, so that it also meets the stalled handshakes of an earlier one.
    const ROUNDS: u32 = 5;
    /// The stalled handshakes of each round, which far exceed the limit.
    const FLOOD: u32 = 10 * MAX_HANDSHAKES;
    const STALLED: u32 = ROUNDS * FLOOD;
    /// An empirical bound on two round trips, with a margin for a loaded machine.
    const MAX_LATENCY: Duration = Duration::from_secs(1);

    // Leave as many descriptors again for everything else.
    fairlock_test_support::allow_open_files(u64::from(2 * STALLED));
    let dir = TempDir::new("limit-stalled");
    let server = start_with_tls(&dir, &["--max-handshakes", &MAX_HANDSHAKES.to_string()]);
    let early = connect_with_tls(&server, &dir).expect("connect");
    wait_for_clients(&server, 1);

    let mut stalled = Vec::new();
    for round in 0..ROUNDS {
        for _ in 0..FLOOD {
            stalled.push(open_stalled(&server));
        }

        // The flood does not delay a client that is already connected.
        let started = Instant::now();
        acquire_and_release(&early);
        let latency = started.elapsed();
        assert!(latency < MAX_LATENCY, "round {round}: {latency:?}");

        // A new client can connect too. Wait until both `early` and `late` are fully connected, or
        // the next flood would evict the handshake of `late`'s second connection.
        let late = connect_with_tls(&server, &dir)
            .unwrap_or_else(|error| panic!("round {round}: {error}"));
        acquire_and_release(&late);
        wait_for_clients(&server, 2);
    }

    // The server closes every stalled connection.
    let started = Instant::now();
    for socket in &mut stalled {
        expect_closed(socket);
    }
    assert!(started.elapsed() < TIMEOUT);

    // Each of them was either evicted or timed out, which counts as a TLS error.
    let scrape = server.scrape();
    let evicted = scrape.value("fairlock_connections_dropped_total{reason=\"max_handshakes\"}");
    let timed_out = scrape.value("fairlock_connections_dropped_total{reason=\"tls_error\"}");
    assert_eq!(evicted + timed_out, f64::from(STALLED));
    assert_eq!(limits_reached(&scrape)["max_handshakes"], evicted);

    // Only the handshakes that fit within the limit can escape eviction, by timing out before the
    // next flood. The bound has one round to spare.
    let max_timed_out = f64::from((ROUNDS + 1) * MAX_HANDSHAKES);
    assert!(timed_out <= max_timed_out, "{timed_out}");
}
