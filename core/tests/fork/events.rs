//! The `tracing` events of a lock. A subscriber is global, so the test has its own process.

use crate::support::{client, server};
use fairlock::__internal::Block;
use fairlock_test_support::{eventually, forked};
use std::io::Write;
use std::sync::{Arc, Mutex};

#[test]
fn tracing_enables_acquire_and_release_events() {
    #[derive(Clone, Default)]
    struct Output(Arc<Mutex<String>>);

    impl Write for Output {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            *self.0.lock().unwrap() += &String::from_utf8_lossy(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    forked(|| {
        let server = server();
        let output = Output::default();
        let client = client(&server);
        let early = client.acquire("early").block().unwrap();

        // The subscriber is installed after the client was created and `early` was acquired.
        let writer = output.clone();
        tracing_subscriber::fmt()
            .with_max_level(tracing::Level::DEBUG)
            .with_writer(move || writer.clone())
            .init();

        drop(early);
        let lock = client.acquire("k").block().unwrap();
        let token = lock.token();
        drop(lock);

        let logged = |text: &str| output.0.lock().unwrap().contains(text);
        let fields = |event| format!("event=\"{event}\" key=\"k\" token={token} seconds=");
        eventually("a release", || logged(&fields("release")));
        assert!(logged(&fields("acquire")));
        assert!(logged("outcome=\"granted\""));

        // Whether a lock logs is decided when it is requested, so `early` logs no release.
        assert!(!logged("event=\"release\" key=\"early\""));
    });
}
