//! TLS connections across `fork`.

use fairlock::__internal::Block;
use fairlock::{Client, Server};
use fairlock_test_support::{TIMEOUT, TempDir, certificates, forked};

/// A child cannot share the parent's TLS sessions, so its inherited client must open new ones.
#[test]
fn parent_and_child_keep_working() {
    // The number is arbitrary. Each child inherits a session that the parent has used further.
    const FORKS: u32 = 10;

    // The `ring` feature may be off.
    #[allow(deprecated, reason = "ring has no post-quantum key exchange")]
    let provider = rustls::crypto::ring::default_provider();
    provider.install_default().unwrap();

    let dir = TempDir::new("tls");
    certificates::write_all(dir.path());
    let server = Server::builder()
        .listen("127.0.0.1:0")
        .tls(dir.join("server.pem"), dir.join("server.key"))
        .start_blocking()
        .unwrap();
    let client = Client::builder()
        .servers(server.address().to_string())
        .ca_file(dir.join("ca.pem"))
        .build()
        .unwrap();

    let lock = client.acquire("parent").block().unwrap();
    for round in 0..FORKS {
        forked(|| {
            let own = client.acquire(format!("child {round}")).wait(TIMEOUT);
            let own = own.block().unwrap();
            let attempt = client.try_acquire("parent").block();
            assert!(attempt.unwrap().is_none());
            assert_eq!(own.release().block(), Ok(true));
        });

        // The parent's client is still usable after the child has exited.
        let mine = client.acquire("between").wait(TIMEOUT).block();
        assert_eq!(mine.unwrap().release().block(), Ok(true));
    }

    assert_eq!(lock.release().block(), Ok(true));
}
