//! Selects the crypto provider, and keeps calls into it safe beside `fork` and `exit`.
//!
//! AWS-LC has a process-wide random number generator, from which each thread seeds its own. The
//! first seeding in a process, and the first after a fork, measure CPU jitter for tens of
//! milliseconds.

use super::pem::ConfigError;
use crate::sys::fork::delay_forks_for_crypto;
use crate::sys::thread::{at_exit, lock_at_exit, without_cancellation};
use rustls::crypto::CryptoProvider;
use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// How long a thread postpones its seeding once the process is exiting. The process has usually
/// ended by then. If not, one of the application's exit handlers may be waiting for this thread.
const EXIT_DELAY: Duration = Duration::from_secs(1);

/// Held while a thread seeds its generator. No fork happens meanwhile.
static SEEDING: Mutex<()> = Mutex::new(());
static IS_EXITING: AtomicBool = AtomicBool::new(false);

thread_local! {
    static IS_SEEDED: Cell<bool> = const { Cell::new(false) };
}

/// Returns the process's default crypto provider, or else that of the `aws-lc-rs` feature.
/// It never installs a default, which is the application's choice.
///
/// This also seeds the thread's generator. The slow first seeding therefore happens when a
/// configuration is loaded, where it neither stalls an event loop nor counts against a timeout.
pub(super) fn get() -> Result<Arc<CryptoProvider>, ConfigError> {
    let provider = CryptoProvider::get_default().cloned();
    #[cfg(feature = "aws-lc-rs")]
    let provider = provider.or_else(|| Some(rustls::crypto::aws_lc_rs::default_provider().into()));
    let provider = provider.ok_or(ConfigError::NoProvider)?;

    seed_thread(&provider);
    Ok(provider)
}

/// Starts a handshake that uses `provider`, and completes it. A fork can happen only while the
/// handshake waits for the network.
///
/// A handshake that fails must return its socket, because closing that would wait for the fork.
pub(crate) async fn run_handshake<F: Future + Unpin>(
    provider: &CryptoProvider,
    start: impl FnOnce() -> F,
) -> F::Output {
    seed_thread(provider);

    let mut handshake = delay_forks_for_crypto(start);
    poll_fn(|cx| delay_forks_for_crypto(|| Pin::new(&mut handshake).poll(cx))).await
}

/// Seeds this thread's generator, unless that has been done.
///
/// AWS-LC frees the process-wide generator after the exit handlers have run, and aborts the process
/// if a thread then seeds its own. A thread that is already seeded only blocks.
fn seed_thread(provider: &CryptoProvider) {
    extern "C" fn stop_seeding() {
        IS_EXITING.store(true, Ordering::Relaxed);
        drop(lock_at_exit(&SEEDING));
    }

    static REGISTERED: AtomicBool = AtomicBool::new(false);

    if IS_SEEDED.replace(true) {
        return;
    }

    let is_exiting = delay_forks_for_crypto(|| {
        if !REGISTERED.swap(true, Ordering::Relaxed) {
            at_exit(stop_seeding);
        }

        let _seeding = SEEDING.lock().unwrap_or_else(PoisonError::into_inner);
        let is_exiting = IS_EXITING.load(Ordering::Relaxed);
        if !is_exiting {
            // AWS-LC aborts if it cannot seed. Another provider's error recurs in the handshake.
            let _ = provider.secure_random.fill(&mut [0]);
        }
        is_exiting
    });
    if is_exiting {
        without_cancellation(|| std::thread::sleep(EXIT_DELAY));
    }
}
