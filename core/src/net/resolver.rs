//! Name resolution that tolerates slow and failing name servers.

use crate::sys::fork::delay_forks;
use crate::sys::thread;
use fairlock_session::Address;
use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Servers can redirect to arbitrary names, so the cache needs a bound. It is cleared when a new
/// name would exceed the bound.
const MAX_CACHED_NAMES: usize = 1024;
/// How long callers share a running lookup before they start another. Each lookup occupies a
/// thread, so this limits how fast threads accumulate if a name server hangs.
const LOOKUP_RETRY: Duration = Duration::from_secs(2);

/// The state of each name. It lives in a watch channel, so that callers can wait for the lookup
/// threads to update it.
type Cache = watch::Sender<HashMap<Address, CachedLookup>>;

#[derive(Debug, Default)]
struct CachedLookup {
    /// The latest successful result, or the latest error if there has been no success.
    result: Option<Result<Vec<SocketAddr>, Arc<io::Error>>>,
    /// When the latest lookup started, or `None` if any lookup of this name has finished since.
    pending_since: Option<Instant>,
}

impl CachedLookup {
    fn is_resolved(&self) -> bool {
        matches!(self.result, Some(Ok(_)))
    }
}

/// Resolves a name on every call, and uses an earlier result if the lookup is slow or fails.
///
/// A lookup keeps running after its caller has timed out. A later connection attempt can therefore
/// succeed even if every lookup takes longer than the connect timeout.
///
/// Clones share their results.
#[derive(Clone, Debug)]
pub(super) struct Resolver {
    /// The blocking system lookup. Tests replace it.
    pub(super) lookup: fn(&str) -> io::Result<Vec<SocketAddr>>,
    cache: Cache,
}

impl Resolver {
    pub(super) fn new() -> Self {
        Self {
            lookup: |name| name.to_socket_addrs().map(Iterator::collect),
            cache: watch::Sender::default(),
        }
    }

    /// Resolves `address`. If the lookup fails, or has run for `fallback_delay`, this returns the
    /// last successful result. Without one, it waits for the lookup to finish.
    pub(super) async fn resolve(
        &self,
        address: &Address,
        fallback_delay: Duration,
    ) -> io::Result<Vec<SocketAddr>> {
        self.start_lookup(address);
        let mut updates = self.cache.subscribe();

        // First, give the lookup time to produce a fresh result. The delay counts from the start of
        // the lookup, so a caller that joins a slow lookup does not wait all over again.
        let pending_since = updates
            .borrow()
            .get(address)
            .and_then(|entry| entry.pending_since);
        if let Some(since) = pending_since {
            let _ = timeout_at(since + fallback_delay, self.latest(address)).await;
        }

        // Then accept an earlier success. If there is none, keep waiting.
        let cache = updates
            .wait_for(|cache| is_finished(cache, address) || has_resolved(cache, address))
            .await
            .expect("the resolver owns a sender");
        match cache.get(address).and_then(|entry| entry.result.clone()) {
            Some(result) => result.map_err(|error| io::Error::new(error.kind(), error)),
            // The cache was cleared during the lookup.
            None => Err(io::Error::other("too many host names")),
        }
    }

    /// Waits for the running lookup, if any. Returns the latest successful result, or no addresses
    /// if there is none.
    pub(super) async fn latest(&self, address: &Address) -> Vec<SocketAddr> {
        let mut updates = self.cache.subscribe();
        let finished = updates.wait_for(|cache| is_finished(cache, address));
        let cache = finished.await.expect("the resolver owns a sender");

        let ips = cache
            .get(address)
            .and_then(|entry| entry.result.clone()?.ok());
        ips.unwrap_or_default()
    }

    /// Starts a lookup on a new thread, unless one has been running for less than `LOOKUP_RETRY`.
    fn start_lookup(&self, address: &Address) {
        let due = self.cache.send_if_modified(|cache| {
            if cache.len() >= MAX_CACHED_NAMES && !cache.contains_key(address) {
                cache.clear();
            }

            let since = &mut cache.entry(address.clone()).or_default().pending_since;
            let due = since.is_none_or(|since| since.elapsed() >= LOOKUP_RETRY);
            if due {
                *since = Some(Instant::now());
            }
            due
        });
        if !due {
            return;
        }

        let lookup = self.lookup;
        let cache = self.cache.clone();
        let name = address.clone();
        let run = move || {
            let result = delay_forks(|| lookup(name.as_str()));
            finish_lookup(&cache, &name, result);
        };
        if let Err(error) = thread::spawn("fairlock-dns", run) {
            finish_lookup(&self.cache, address, Err(error));
        }
    }
}

/// Returns whether there is no lookup of `name` to wait for, which includes a name that is not
/// cached.
fn is_finished(cache: &HashMap<Address, CachedLookup>, name: &Address) -> bool {
    cache
        .get(name)
        .is_none_or(|entry| entry.pending_since.is_none())
}

/// Returns whether the cache has a successful result for `name`.
fn has_resolved(cache: &HashMap<Address, CachedLookup>, name: &Address) -> bool {
    cache.get(name).is_some_and(CachedLookup::is_resolved)
}

/// Stores the result of a lookup. An error never replaces a successful result.
fn finish_lookup(cache: &Cache, name: &Address, result: io::Result<Vec<SocketAddr>>) {
    cache.send_modify(|cache| {
        if let Some(entry) = cache.get_mut(name) {
            entry.pending_since = None;
            if result.is_ok() || !entry.is_resolved() {
                entry.result = Some(result.map_err(Arc::new));
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Barrier;
    use std::sync::atomic::{AtomicU16, Ordering};
    use tokio::time::timeout;

    const TIMEOUT: Duration = Duration::from_secs(20);

    fn localhost(port: u16) -> Vec<SocketAddr> {
        vec![([127, 0, 0, 1], port).into()]
    }

    #[tokio::test]
    async fn follows_address_changes() {
        static PORT: AtomicU16 = AtomicU16::new(1);
        let mut resolver = Resolver::new();
        resolver.lookup = |_| Ok(localhost(PORT.fetch_add(1, Ordering::Relaxed)));
        let name = Address::parse("name").unwrap();

        assert_eq!(
            resolver.resolve(&name, TIMEOUT).await.unwrap(),
            localhost(1)
        );
        assert_eq!(
            resolver.resolve(&name, TIMEOUT).await.unwrap(),
            localhost(2)
        );
    }

    #[tokio::test]
    async fn failed_lookup_uses_last_result() {
        let name = Address::parse("name").unwrap();
        let mut resolver = Resolver::new();
        resolver.lookup = |_| Ok(localhost(1));
        resolver.resolve(&name, TIMEOUT).await.unwrap();

        resolver.lookup = |_| Err(io::Error::other("server failure"));
        assert_eq!(
            resolver.resolve(&name, TIMEOUT).await.unwrap(),
            localhost(1)
        );

        // A name without an earlier result gets the error.
        let other = Address::parse("other").unwrap();
        let error = resolver.resolve(&other, TIMEOUT).await.unwrap_err();
        assert_eq!(error.to_string(), "server failure");
    }

    #[tokio::test]
    async fn callers_share_running_lookup() {
        static GATE: Barrier = Barrier::new(2);
        let name = Address::parse("name").unwrap();
        let mut resolver = Resolver::new();
        resolver.lookup = |_| {
            GATE.wait();
            Ok(localhost(1))
        };
        resolver.start_lookup(&name);

        // A second lookup would succeed at once, so the timeout shows that the caller waits for the
        // first one, which is blocked.
        resolver.lookup = |_| Ok(localhost(2));
        let second = timeout(LOOKUP_RETRY / 40, resolver.resolve(&name, TIMEOUT)).await;
        GATE.wait();
        assert!(second.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn slow_lookup_delays_only_its_first_caller() {
        static GATE: Barrier = Barrier::new(2);
        let delay = LOOKUP_RETRY / 8;
        let name = Address::parse("name").unwrap();
        let mut resolver = Resolver::new();
        resolver.lookup = |_| Ok(localhost(1));
        resolver.resolve(&name, delay).await.unwrap();

        // The next lookup blocks, so all three callers fall back to the earlier result.
        resolver.lookup = |_| {
            GATE.wait();
            Ok(localhost(2))
        };
        let start = Instant::now();
        for _ in 0..3 {
            assert_eq!(resolver.resolve(&name, delay).await.unwrap(), localhost(1));
        }
        GATE.wait();

        assert_eq!(start.elapsed(), delay);
    }

    #[tokio::test]
    async fn uses_result_of_timed_out_lookup() {
        static FIRST: Barrier = Barrier::new(2);
        static SECOND: Barrier = Barrier::new(2);
        let name = Address::parse("name").unwrap();
        let mut resolver = Resolver::new();

        // The first caller gives up while its lookup is blocked.
        resolver.lookup = |_| {
            FIRST.wait();
            Ok(localhost(1))
        };
        let first = timeout(Duration::ZERO, resolver.resolve(&name, Duration::ZERO)).await;
        FIRST.wait();
        assert!(first.is_err());

        // The lookup finishes nevertheless.
        let mut cache = resolver.cache.subscribe();
        drop(cache.wait_for(|cache| cache[&name].is_resolved()).await);

        // The second caller's lookup blocks too, so it gets the result of the first.
        resolver.lookup = |_| {
            SECOND.wait();
            Ok(localhost(2))
        };
        let second = timeout(TIMEOUT, resolver.resolve(&name, Duration::ZERO)).await;
        SECOND.wait();
        assert_eq!(second.unwrap().unwrap(), localhost(1));
    }
}
