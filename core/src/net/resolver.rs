//! Name resolution that tolerates slow name servers.

use super::address::Address;
use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;
use tokio::sync::watch;

/// Servers can redirect to arbitrary names, so the cache needs a bound.
const MAX_CACHED_NAMES: usize = 1024;

/// Resolves a name on every call, and falls back to an earlier result if the lookup is slow.
///
/// A lookup keeps running after its caller has timed out. A later connection attempt can therefore
/// succeed even if every lookup takes longer than the connect timeout.
#[derive(Debug)]
pub(super) struct Resolver {
    lookup: fn(&str) -> io::Result<Vec<SocketAddr>>,
    /// The latest successful result for each name.
    cache: watch::Sender<HashMap<Address, Vec<SocketAddr>>>,
}

impl Resolver {
    pub(super) fn new() -> Self {
        Self {
            lookup: |name| name.to_socket_addrs().map(Iterator::collect),
            cache: watch::Sender::default(),
        }
    }

    /// Resolves `address`. After `fallback_delay`, the result of any earlier lookup is accepted.
    pub(super) async fn resolve(
        &self,
        address: &Address,
        fallback_delay: Duration,
    ) -> io::Result<Vec<SocketAddr>> {
        let (lookup, cache, name) = (self.lookup, self.cache.clone(), address.clone());
        let fresh = tokio::task::spawn_blocking(move || {
            let resolved = lookup(name.as_str())?;
            cache.send_modify(|cache| {
                if cache.len() >= MAX_CACHED_NAMES {
                    cache.clear();
                }
                cache.insert(name, resolved.clone());
            });
            Ok(resolved)
        });
        let cached = async {
            tokio::time::sleep(fallback_delay).await;
            let mut cache = self.cache.subscribe();
            let cache = cache.wait_for(|cache| cache.contains_key(address)).await;
            cache.expect("the resolver owns a sender")[address].clone()
        };
        tokio::select! {
            biased;
            result = fresh => result?,
            resolved = cached => Ok(resolved),
        }
    }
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
    async fn uses_result_of_timed_out_lookup() {
        static FIRST: Barrier = Barrier::new(2);
        static SECOND: Barrier = Barrier::new(2);
        let name = Address::parse("name").unwrap();
        let mut resolver = Resolver::new();

        resolver.lookup = |_| {
            FIRST.wait();
            Ok(localhost(1))
        };
        let first = timeout(Duration::ZERO, resolver.resolve(&name, Duration::ZERO)).await;
        FIRST.wait();
        assert!(first.is_err());

        resolver.lookup = |_| {
            SECOND.wait();
            Ok(localhost(2))
        };
        let second = timeout(TIMEOUT, resolver.resolve(&name, Duration::ZERO)).await;
        SECOND.wait();
        assert_eq!(second.unwrap().unwrap(), localhost(1));
    }
}
