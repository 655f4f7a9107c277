//! Successful and failing handshakes.

use crate::support::{Fixture, refused, start};
use fairlock::__internal::Block;
use fairlock::__internal::engine::metrics::Limit;
use fairlock::__internal::server::view;
use fairlock::server::ClientAuth;
use fairlock::{Client, ErrorKind, Server};
use fairlock_test_support::{RawClient, TIMEOUT};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

/// Just below the server's handshake timeout of 5 s. A connection that closes sooner has not merely
/// timed out.
const EARLIEST_TIMEOUT: Duration = Duration::from_millis(4500);

#[test]
fn handshake_limit_evicts_oldest() {
    let fixture = Fixture::new();
    let [certificate, key] = fixture.identity("server");
    let mut settings = fairlock::server::Settings::default();
    settings.listen = Some("127.0.0.1:0".to_owned());
    settings.tls_cert = Some(certificate);
    settings.tls_key = Some(key);
    settings.max_handshakes = 3;
    settings.max_connections = 5;
    let server = start(Server::builder().settings(settings)).unwrap();

    let stalled = |_| {
        let mut socket = TcpStream::connect(server.address()).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        // The first two bytes of a handshake record.
        socket.write_all(&[0x16, 3]).unwrap();
        socket
    };

    let begin = Instant::now();
    let mut first: Vec<TcpStream> = (0..3).map(stalled).collect();
    let mut fourth = stalled(3);

    // The fourth handshake evicts the first, and only that one.
    match first[0].read(&mut [0; 10]) {
        Ok(count) => assert_eq!(count, 0),
        Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset),
    }
    assert!(begin.elapsed() < EARLIEST_TIMEOUT);
    for socket in first[1..].iter_mut().chain([&mut fourth]) {
        socket.set_nonblocking(true).unwrap();
        let error = socket.read(&mut [0; 10]).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::WouldBlock);
    }

    // A flood does not keep a real client out.
    let _flood: Vec<TcpStream> = (0..200).map(stalled).collect();
    let mut peer = fixture.peer(&server, "ca.pem").unwrap();
    assert!(peer.request("A k 30 5").starts_with("A k "));
}

#[test]
fn answered_handshakes_are_not_evicted_and_block_no_others() {
    let fixture = Fixture::new();
    let mut settings = fairlock::server::Settings::default();
    settings.listen = Some("127.0.0.1:0".to_owned());
    settings.max_handshakes = 2;
    let [certificate, key] = fixture.identity("server");
    let server = start(Server::builder().settings(settings).tls(certificate, key)).unwrap();

    // More handshakes than `max_handshakes` wait for the client's next message.
    let slow: Vec<_> = (0..5).map(|_| fixture.answered(&server)).collect();
    for stream in slow {
        assert_eq!(RawClient::over(stream).request("P"), "P");
    }
}

fn assert_message(error: &fairlock::Error, expected: &str) {
    assert!(error.to_string().contains(expected), "{error}");
}

#[test]
fn rejects_unknown_ca() {
    let fixture = Fixture::new();
    let server = start(fixture.builder("stranger")).unwrap();
    let error = refused(fixture.options(&server));
    assert_eq!(error.kind(), &ErrorKind::ConnectionFailed);
    assert_message(&error, "not signed by a trusted CA");

    // A client that trusts the other CA connects to the same server.
    let stranger = Client::builder()
        .servers(server.address().to_string())
        .ca_file(fixture.dir.join("other-ca.pem"));
    stranger.build().unwrap().connected().block().unwrap();
}

#[test]
fn verifies_host_name() {
    let fixture = Fixture::new();
    let server = start(fixture.builder("elsewhere")).unwrap();
    assert_message(
        &refused(fixture.options(&server)),
        "valid for db.example, not for 127.0.0.1",
    );

    // `server_name` replaces the host of the address in that check.
    let expected = fixture.options(&server).server_name("db.example");
    expected.build().unwrap().connected().block().unwrap();
}

#[test]
fn rejects_expired_certificate() {
    let fixture = Fixture::new();
    let address = fixture.foreign_server("expired");
    let client = Client::builder()
        .servers(&address)
        .ca_file(fixture.dir.join("ca.pem"));
    assert_message(&refused(client), "certificate: expired ");
}

#[test]
fn client_auth_modes() {
    let fixture = Fixture::new();
    let with = |auth| {
        let builder = fixture.builder("server").tls_client_auth(auth);
        start(builder.tls_client_ca(fixture.dir.join("ca.pem"))).unwrap()
    };
    let [certificate, key] = fixture.identity("client");
    let [stranger, stranger_key] = fixture.identity("stranger");
    let connects = |server: &Server, identity: Option<(&std::path::Path, &std::path::Path)>| {
        let mut options = fixture.options(server).retry_for(Duration::ZERO);
        if let Some((certificate, key)) = identity {
            options = options.cert_file(certificate).key_file(key);
        }
        let client = options.build().unwrap();
        client.connected().block()
    };
    let good = Some((&*certificate, &*key));
    let wrong = Some((&*stranger, &*stranger_key));

    let off = with(ClientAuth::Off);
    for identity in [None, good, wrong] {
        connects(&off, identity).unwrap();
    }

    let optional = with(ClientAuth::Optional);
    connects(&optional, None).unwrap();
    connects(&optional, good).unwrap();
    let error = connects(&optional, wrong).unwrap_err();
    assert_message(&error, "the server rejected the client certificate");

    let required = with(ClientAuth::Required);
    connects(&required, good).unwrap();
    assert_message(
        &connects(&required, None).unwrap_err(),
        "the server requires a client certificate; set cert_file and key_file",
    );
    assert_message(
        &connects(&required, wrong).unwrap_err(),
        "the server rejected the client certificate",
    );

    // With a client CA, certificates are required by default.
    let by_default = fixture
        .builder("server")
        .tls_client_ca(fixture.dir.join("ca.pem"));
    let by_default = start(by_default).unwrap();
    let error = connects(&by_default, None).unwrap_err();
    assert_message(&error, "the server requires a client certificate");
    connects(&by_default, good).unwrap();
}

#[test]
fn detects_plaintext_server() {
    let fixture = Fixture::new();
    let plain = Server::builder().listen("127.0.0.1:0").start_blocking();
    let plain = plain.unwrap();
    let error = refused(fixture.options(&plain));
    assert_message(&error, "the server does not use TLS on this port");

    let client = Client::new(plain.address().to_string()).unwrap();
    client.connected().block().unwrap();
}

#[test]
fn detects_plaintext_client() {
    let fixture = Fixture::new();
    let server = fixture.server();
    let error = refused(Client::builder().servers(server.address().to_string()));
    assert_message(&error, "this port requires TLS");

    // The server sends that error in plaintext, and closes the connection.
    let mut socket = TcpStream::connect(server.address()).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.write_all(b"A k 30 5\n").unwrap();
    let mut answer = String::new();
    socket.read_to_string(&mut answer).unwrap();
    assert_eq!(answer, "E ? - syntax this port requires TLS\n");

    fixture.client(&server).connected().block().unwrap();
}

/// Waits until the server closes `socket`, and returns the time since `begin`.
fn time_until_closed(mut socket: TcpStream, begin: Instant) -> Duration {
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut rest = Vec::new();
    match socket.read_to_end(&mut rest) {
        Ok(_) => {}
        Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset),
    }
    begin.elapsed()
}

#[test]
fn stalled_handshake_times_out() {
    let fixture = Fixture::new();
    let server = fixture.server();

    // Connections stall before, at the start of and within the ClientHello. One more stalls after
    // the server's answer.
    let beginnings = [
        &b""[..],
        b"\x16",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
    ];

    // Start before connecting, so that the measured time is never too short.
    let begin = Instant::now();
    let stalled = beginnings.map(|beginning| {
        let address = server.address();
        std::thread::spawn(move || {
            let mut socket = TcpStream::connect(address).unwrap();
            socket.write_all(beginning).unwrap();
            time_until_closed(socket, begin)
        })
    });
    let answered = fixture.answered(&server).sock;
    let answered = std::thread::spawn(move || time_until_closed(answered, begin));

    for thread in stalled.into_iter().chain([answered]) {
        let after = thread.join().unwrap();
        assert!(after >= EARLIEST_TIMEOUT, "{after:?}");
    }

    fixture.client(&server).connected().block().unwrap();
}

#[test]
fn malformed_handshake_closes_connection() {
    let fixture = Fixture::new();
    let server = fixture.server();

    let begin = Instant::now();
    let mut socket = TcpStream::connect(server.address()).unwrap();
    // The header of a handshake record with five bytes, followed by text instead of a ClientHello.
    socket
        .write_all(b"\x16\x03\x01\x00\x05hello, hello, hello")
        .unwrap();

    let after = time_until_closed(socket, begin);
    assert!(after < EARLIEST_TIMEOUT, "{after:?}");
    fixture.client(&server).connected().block().unwrap();
}

#[test]
fn client_displaces_stalled_handshake() {
    const MAX_CONNECTIONS: u32 = 3;
    /// The number of sockets that a server keeps above `max_connections`.
    const EXCESS_SOCKETS: u32 = 4;

    let fixture = Fixture::new();
    let mut settings = fairlock::server::Settings::default();
    settings.listen = Some("127.0.0.1:0".into());
    settings.max_connections = MAX_CONNECTIONS;
    let [certificate, key] = fixture.identity("server");
    let server = Server::builder().settings(settings).tls(certificate, key);
    let server = start(server).unwrap();

    // Silent sockets take every place, so the client evicts the oldest of them.
    let mut silent: Vec<TcpStream> = (0..MAX_CONNECTIONS + EXCESS_SOCKETS)
        .map(|_| TcpStream::connect(server.address()).unwrap())
        .collect();
    fixture.peer(&server, "ca.pem").unwrap().expect_no_reply();

    silent[0].set_read_timeout(Some(TIMEOUT)).unwrap();
    assert_eq!(silent[0].read(&mut [0]).unwrap(), 0);
    let status = view(&server).status().unwrap();
    assert_eq!(status.counters.limit(Limit::Connections), 1);
}

#[test]
fn reports_handshake_timeout() {
    let fixture = Fixture::new();
    // The kernel accepts connections for this listener, but nothing answers the ClientHello.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = Client::builder()
        .servers(listener.local_addr().unwrap())
        .ca_file(fixture.dir.join("ca.pem"))
        // The dialer reports the precise error after 15/16 of this time. The rest must cover
        // scheduling delays, or the client reports a general timeout first.
        .connect_timeout(Duration::from_secs(10));
    assert_message(&refused(client), "TLS handshake timed out");
}

#[test]
fn reports_eof_during_handshake() {
    let fixture = Fixture::new();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut socket in listener.incoming().map_while(Result::ok) {
            // Read the ClientHello first, because closing with unread data would send a reset.
            let _ = socket.read(&mut [0; 4096]);
        }
    });

    let client = Client::builder()
        .servers(address)
        .ca_file(fixture.dir.join("ca.pem"));
    assert_message(
        &refused(client),
        "connection closed during the TLS handshake",
    );
}
