//! TLS connections across `fork` and `exit`.

use fairlock::__internal::Block;
use fairlock::{Client, Server};
use fairlock_test_support::{TIMEOUT, TempDir, certificates, forked};
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

/// Writes certificates to `dir`, and starts a server with them.
fn start_server(dir: &TempDir) -> Server {
    // The `aws-lc-rs` feature may be off. This fails if another test has set the provider.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();

    certificates::write_all(dir.path());
    Server::builder()
        .listen("127.0.0.1:0")
        .tls(dir.join("server.pem"), dir.join("server.key"))
        .start_blocking()
        .unwrap()
}

fn client_for(address: SocketAddr, dir: &TempDir) -> Client {
    let builder = Client::builder().servers(address.to_string());
    builder.ca_file(dir.join("ca.pem")).build().unwrap()
}

/// A child cannot share the parent's TLS sessions, so its inherited client must open new ones.
#[test]
fn parent_and_child_keep_working() {
    // The number is arbitrary. Each child inherits a session that the parent has used further.
    const FORKS: u32 = 10;

    let dir = TempDir::new("tls");
    let server = start_server(&dir);
    let client = client_for(server.address(), &dir);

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

/// A child's first handshake seeds AWS-LC's random number generator again, under a process-wide
/// lock. A grandchild must not inherit that lock.
#[test]
fn fork_during_a_handshake_leaves_no_lock_held() {
    // The seeding starts just after the TCP connection, and takes milliseconds.
    const FORK_DELAYS_MS: [u64; 3] = [0, 1, 4];

    let dir = TempDir::new("tls");
    let server = start_server(&dir);
    let address = server.address();
    // This thread is then seeded, so the child's I/O thread is the first to need a new seed.
    let parent = client_for(address, &dir);
    parent.connected().block().unwrap();

    for delay in FORK_DELAYS_MS.map(Duration::from_millis) {
        forked(|| {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let _dialing = client_for(listener.local_addr().unwrap(), &dir);
            let _connection = listener.accept().unwrap();
            std::thread::sleep(delay);

            forked(|| {
                let client = client_for(address, &dir);
                let lock = client.acquire("grandchild").wait(TIMEOUT).block();
                assert_eq!(lock.unwrap().release().block(), Ok(true));
            });
        });
    }
}

/// AWS-LC's destructor frees the generator from which a new thread would seed its own.
#[test]
#[cfg(target_os = "linux")]
fn client_that_starts_during_the_exit_does_not_abort() {
    /// Enough for the thread to reach its seeding, and far less than that is postponed by.
    const LAST_MOMENT: Duration = Duration::from_millis(50);

    static BUILDER: std::sync::Mutex<Option<fairlock::ClientBuilder>> = std::sync::Mutex::new(None);

    /// A destructor with a priority runs after those without one.
    #[used]
    #[unsafe(link_section = ".fini_array.00101")]
    static START_CLIENT: extern "C" fn() = {
        extern "C" fn start_client() {
            if let Some(builder) = BUILDER.lock().unwrap().take() {
                std::thread::spawn(|| builder.build());
                std::thread::sleep(LAST_MOMENT);
            }
        }
        start_client
    };

    let dir = TempDir::new("tls");
    let server = start_server(&dir);
    let builder = Client::builder()
        .servers(server.address().to_string())
        .ca_file(dir.join("ca.pem"));

    forked(|| {
        *BUILDER.lock().unwrap() = Some(builder);
        std::process::exit(0);
    });
}
