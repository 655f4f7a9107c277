//! Successful and failing handshakes.

use crate::support::{Fixture, refused, start};
use fairlock::__internal::Block;
use fairlock::__internal::engine::metrics::Limit;
use fairlock::__internal::server::view;
use fairlock::server::{ClientAuth, Settings};
use fairlock::{Client, ErrorKind, Server};
use fairlock_test_support::{RawClient, TIMEOUT};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

/// Just below the server's handshake timeout of 5 s. A connection that closes sooner has not merely
/// timed out.
const EARLIEST_TIMEOUT: Duration = Duration::from_millis(4500);

#[track_caller]
fn assert_message(error: &fairlock::Error, expected: &str) {
    assert!(error.to_string().contains(expected), "{error}");
}

/// Starts a server with a valid certificate, and with changes to the default settings.
fn server_with(fixture: &Fixture, configure: impl FnOnce(&mut Settings)) -> Server {
    let mut settings = Settings::default();
    settings.listen = Some("127.0.0.1:0".to_owned());
    configure(&mut settings);

    let [certificate, key] = fixture.identity("server");
    start(Server::builder().settings(settings).tls(certificate, key)).unwrap()
}

/// Connects, and sends only the first two bytes of a handshake record.
fn stalled_handshake(server: &Server) -> TcpStream {
    let mut socket = TcpStream::connect(server.address()).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.write_all(b"\x16\x03").unwrap();
    socket
}

#[test]
fn handshake_limit_evicts_oldest() {
    const MAX_HANDSHAKES: u32 = 3;
    /// Above `MAX_HANDSHAKES + 1`, so that this limit does not cause the first eviction.
    const MAX_CONNECTIONS: u32 = 5;
    /// Far above both limits.
    const FLOOD: u32 = 200;

    let fixture = Fixture::new();
    let server = server_with(&fixture, |settings| {
        settings.max_handshakes = MAX_HANDSHAKES;
        settings.max_connections = MAX_CONNECTIONS;
    });

    // Start one handshake more than the limit allows.
    let begin = Instant::now();
    let mut oldest = stalled_handshake(&server);
    let mut others = Vec::from_iter((0..MAX_HANDSHAKES).map(|_| stalled_handshake(&server)));

    // The last one evicts the oldest, and only that one.
    match oldest.read(&mut [0]) {
        Ok(count) => assert_eq!(count, 0),
        Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset),
    }
    assert!(begin.elapsed() < EARLIEST_TIMEOUT);
    for socket in &mut others {
        socket.set_nonblocking(true).unwrap();
        let error = socket.read(&mut [0]).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::WouldBlock);
    }

    // A flood does not keep a real client out.
    let _flood = Vec::from_iter((0..FLOOD).map(|_| stalled_handshake(&server)));
    let mut raw = fixture.raw_client(&server, "ca.pem").unwrap();
    assert!(raw.request("A k 30 5").starts_with("A k "));
}

#[test]
fn answered_handshakes_are_not_evicted_and_block_no_others() {
    const MAX_HANDSHAKES: u32 = 2;
    const SLOW_CLIENTS: u32 = MAX_HANDSHAKES + 3;

    let fixture = Fixture::new();
    let server = server_with(&fixture, |settings| {
        settings.max_handshakes = MAX_HANDSHAKES
    });

    // More handshakes than the limit wait for the client's next message, and all of them complete.
    let slow: Vec<_> = (0..SLOW_CLIENTS)
        .map(|_| fixture.begin_handshake(&server))
        .collect();
    for stream in slow {
        assert_eq!(RawClient::over(stream).request("P"), "P");
    }
}

/// A ClientHello with a post-quantum key can exceed one TCP segment.
#[test]
fn hello_may_arrive_in_parts() {
    /// The smallest segment size that IPv4 allows.
    const PART_BYTES: usize = 536;

    let fixture = Fixture::new();
    let server = fixture.server();
    let mut bystander = fixture.raw_client(&server, "ca.pem").unwrap();

    let mut stream = fixture.dial(&server, "ca.pem", None).unwrap();
    stream.sock.set_nodelay(true).unwrap();
    let mut hello = Vec::new();
    stream.conn.write_tls(&mut hello).unwrap();
    assert!(hello.len() > 2 * PART_BYTES, "{} bytes", hello.len());

    // The round trip of the bystander gives the server time to read each part alone.
    for part in hello.chunks(PART_BYTES) {
        stream.sock.write_all(part).unwrap();
        assert_eq!(bystander.request("P"), "P");
    }
    assert_eq!(RawClient::over(stream).request("P"), "P");
}

#[test]
fn rejects_unknown_ca() {
    let fixture = Fixture::new();
    let server = start(fixture.server_builder("stranger")).unwrap();
    let error = refused(fixture.client_builder(&server));
    assert_eq!(error.kind(), &ErrorKind::ConnectionFailed);
    assert_message(&error, "not signed by a trusted CA");

    // A client that trusts the other CA connects to the same server.
    let stranger = Client::builder()
        .servers(server.address().to_string())
        .ca_file(fixture.dir.join("other-ca.pem"));
    let stranger = stranger.build().unwrap();
    stranger.connected().block().unwrap();
}

#[test]
fn accepts_dns_and_ip_names() {
    let fixture = Fixture::new();
    let server = fixture.server();
    let port = server.address().port();
    for host in ["localhost", "127.0.0.1"] {
        let client = fixture
            .client_builder(&server)
            .servers(format!("{host}:{port}"));
        let client = client.build().unwrap();
        drop(client.acquire(host).wait(TIMEOUT).block().unwrap());
    }
}

#[test]
fn verifies_host_name() {
    let fixture = Fixture::new();
    let server = start(fixture.server_builder("elsewhere")).unwrap();
    let error = refused(fixture.client_builder(&server));
    assert_message(&error, "valid for db.example, not for 127.0.0.1");

    // `server_name` replaces the host of the address in that check.
    let builder = fixture.client_builder(&server).server_name("db.example");
    let client = builder.build().unwrap();
    client.connected().block().unwrap();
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
fn client_auth_mode_decides_which_clients_connect() {
    let fixture = Fixture::new();
    let start_with = |auth| {
        let builder = fixture.server_builder("server").tls_client_auth(auth);
        start(builder.tls_client_ca(fixture.dir.join("ca.pem"))).unwrap()
    };
    let connect = |server: &Server, identity: Option<&str>| {
        let mut options = fixture.client_builder(server).retry_for(Duration::ZERO);
        if let Some(name) = identity {
            let [certificate, key] = fixture.identity(name);
            options = options.cert_file(certificate).key_file(key);
        }
        let client = options.build().unwrap();
        client.connected().block()
    };

    // Only the first of these identities is signed by `ca.pem`.
    let good = Some("client");
    let wrong = Some("stranger");

    let off = start_with(ClientAuth::Off);
    for identity in [None, good, wrong] {
        connect(&off, identity).unwrap();
    }

    let optional = start_with(ClientAuth::Optional);
    connect(&optional, None).unwrap();
    connect(&optional, good).unwrap();
    let error = connect(&optional, wrong).unwrap_err();
    assert_message(&error, "the server rejected the client certificate");

    let required = start_with(ClientAuth::Required);
    connect(&required, good).unwrap();
    let error = connect(&required, None).unwrap_err();
    assert_message(
        &error,
        "the server requires a client certificate; set cert_file and key_file",
    );
    let error = connect(&required, wrong).unwrap_err();
    assert_message(&error, "the server rejected the client certificate");

    // With a client CA, certificates are required by default.
    let by_default = fixture
        .server_builder("server")
        .tls_client_ca(fixture.dir.join("ca.pem"));
    let by_default = start(by_default).unwrap();
    let error = connect(&by_default, None).unwrap_err();
    assert_message(&error, "the server requires a client certificate");
    connect(&by_default, good).unwrap();
}

#[test]
fn detects_plaintext_server() {
    let fixture = Fixture::new();
    let plain = Server::builder().listen("127.0.0.1:0").start_blocking();
    let plain = plain.unwrap();
    let error = refused(fixture.client_builder(&plain));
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
        // The content type of a handshake record.
        b"\x16",
        // The header of a record with 512 bytes, and only the first six of them.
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
    let answered = fixture.begin_handshake(&server).sock;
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
    let server = server_with(&fixture, |settings| {
        settings.max_connections = MAX_CONNECTIONS
    });

    // Silent sockets take every place, so the client evicts the oldest of them.
    let mut silent: Vec<TcpStream> = (0..MAX_CONNECTIONS + EXCESS_SOCKETS)
        .map(|_| TcpStream::connect(server.address()).unwrap())
        .collect();
    let mut client = fixture.raw_client(&server, "ca.pem").unwrap();
    client.expect_no_reply();
    drop(client);

    // The handshake timeout would close this socket too, but only an eviction is counted.
    let oldest = &mut silent[0];
    oldest.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert_eq!(oldest.read(&mut [0]).unwrap(), 0);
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
