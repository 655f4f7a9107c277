//! Startup, startup errors and shutdown.

use crate::nodes::{server, server_with};
use fairlock::{Server, ServerError};
use fairlock_test_support::{RawClient, TIMEOUT, TempDir};
use std::time::{Duration, Instant};

#[test]
fn shutdown_rejects_waiters() {
    let server = server();
    let mut client = RawClient::connect(server.address());
    client.acquire("A k 30 5");
    client.send_line("A k 30 0 #1");
    client.expect_no_reply();
    let mut idle = RawClient::connect(server.address());
    idle.expect_no_reply();

    // The waiter receives an error, and both connections close.
    let started = Instant::now();
    let stopping = std::thread::spawn(move || server.stop_blocking());
    let reply = client.read_line();
    assert!(reply.starts_with("E A k unavailable #1 "), "{reply}");
    client.expect_eof();
    idle.expect_eof();

    drop((client, idle));
    stopping
        .join()
        .expect("no panic")
        .expect("graceful shutdown");
    assert!(started.elapsed() < TIMEOUT);
}

/// A client that never reads its replies must not block the shutdown forever. Linux would also
/// close its connection after 10 s, so `drain_timeout` itself is left to the election's tests.
#[test]
fn shutdown_completes_despite_slow_consumer() {
    let server = server_with(|settings| {
        // Shorter than the default, only to save time.
        settings.drain_timeout = Duration::from_millis(300);
    });
    let mut client = RawClient::connect(server.address());
    client.leave_replies_unread();

    let started = Instant::now();
    server.stop_blocking().expect("graceful shutdown");
    assert!(started.elapsed() < TIMEOUT);
}

#[test]
fn drop_frees_address() {
    let server = server();
    let address = server.address();
    drop(server);
    let again = Server::builder()
        .listen(address.to_string())
        .start_blocking();
    drop(again.expect("the address is free again"));
}

#[test]
fn default_address_is_a_free_port() {
    let first = Server::builder().start_blocking().unwrap();
    let second = Server::builder().start_blocking().unwrap();
    assert!(first.address().ip().is_loopback());
    assert_ne!(first.address(), second.address());
}

#[test]
fn address_in_use_is_reported() {
    let server = server();
    let address = server.address();

    let error = Server::builder()
        .listen(address.to_string())
        .start_blocking()
        .expect_err("in use");
    assert!(matches!(error, ServerError::AddressInUse { .. }), "{error}");
    assert!(error.to_string().contains(&address.to_string()), "{error}");
}

#[test]
fn starts_and_stops_asynchronously() {
    // The server has its own thread, so the caller's runtime needs neither I/O nor timers.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .expect("a runtime");
    runtime.block_on(async {
        let server = Server::builder()
            .listen("127.0.0.1:0")
            .start()
            .await
            .expect("start");

        let address = server.address();
        RawClient::connect(address).expect_no_reply();
        server.stop().await.expect("stop");
        std::net::TcpStream::connect(address).expect_err("listener closed");
    });
}

#[test]
fn secret_file_is_trimmed_and_validated() {
    let dir = TempDir::new("secret");
    let path = dir.join("secret");

    // The line ending is not part of the secret.
    std::fs::write(&path, "sesame\r\n").expect("write file");
    let file = path.clone();
    let server = server_with(move |settings| settings.secret_file = Some(file));
    let reply = RawClient::connect(server.address()).request("H 1 auth=sesame");
    assert!(reply.starts_with("H 1 "));
    drop(server);

    // A file without a secret fails the startup, and the error names it.
    for content in ["", "\n"] {
        std::fs::write(&path, content).expect("write file");
        let builder = Server::builder().listen("127.0.0.1:0").secret_file(&path);
        let error = builder.start_blocking().expect_err("no secret").to_string();
        assert!(
            error.contains(path.to_str().expect("UTF-8 path")),
            "{error}"
        );
    }

    // So does a missing file.
    std::fs::remove_file(&path).expect("remove file");
    let builder = Server::builder().listen("127.0.0.1:0").secret_file(&path);
    let error = builder.start_blocking().expect_err("no file");
    assert!(matches!(error, ServerError::SecretFile { .. }), "{error}");
}
