//! Connects to peers and classifies the failures for the election.

use super::connection::{ConnectOutcome, PendingConnection};
use crate::net::{Address, ConnectionError, Dialer};
use crate::sys;
use fairlock_engine::cluster::{DialError, Membership};
use fairlock_protocol::{Reply, limits};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::task::JoinSet;

/// Allows for two unresponsive name servers, at the usual 5 s each.
const STARTUP_LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);

/// Resolves all peers before the node starts, so that slow lookups do not use up
/// `discovery_timeout`.
///
/// A peer whose name does not resolve is omitted from the result. That is not an error, because
/// many orchestrators publish a name only while its node runs.
pub(super) async fn resolve_peers(
    dialer: &Arc<Dialer>,
    members: &Membership,
) -> Vec<(Address, Vec<SocketAddr>)> {
    let addresses = members
        .peers()
        .filter_map(|peer| Address::parse(members.address(peer)?).ok());

    let mut lookups = JoinSet::new();
    for address in addresses {
        let dialer = dialer.clone();
        lookups.spawn(async move {
            let lookup = tokio::time::timeout(STARTUP_LOOKUP_TIMEOUT, dialer.resolve(&address));
            let Ok(Ok(ips)) = lookup.await else {
                return None;
            };
            Some((address, ips))
        });
    }

    lookups.join_all().await.into_iter().flatten().collect()
}

/// Returns whether a fairlock server answers a ping at `address`. Connecting is not enough, because
/// a proxy accepts connections even if its backend is down.
pub(super) async fn is_running(dialer: &Dialer, address: &str, timeout: Duration) -> bool {
    let ping = async {
        let mut transport = dialer.dial(&Address::parse(address).ok()?, 0).await.ok()?;
        transport.write_all(b"P\n").await.ok()?;
        transport.flush().await.ok()?;

        let mut reader = BufReader::new(transport.take(limits::LINE_BYTES as u64));
        let mut line = Vec::new();
        reader.read_until(b'\n', &mut line).await.ok()?;
        Some(Reply::parse(line.trim_ascii_end()).is_some())
    };

    tokio::time::timeout(timeout, ping).await == Ok(Some(true))
}

/// Connects to a peer. `rotation` selects the IP address to try first.
pub(super) fn dial(dialer: Arc<Dialer>, address: String, rotation: usize) -> PendingConnection {
    Box::pin(async move {
        let address = match Address::parse(&address) {
            Ok(address) => address,
            Err(error) => {
                return ConnectOutcome::DialFailed(DialError::Unresolved(error.to_string()));
            }
        };

        match dialer.dial(&address, rotation).await {
            Ok(transport) => {
                sys::server::configure_socket(transport.socket().stream());
                ConnectOutcome::Connected(Box::pin(transport))
            }
            Err(error) => ConnectOutcome::DialFailed(classify(&error)),
        }
    })
}

fn classify(error: &ConnectionError) -> DialError {
    match error.io_error().kind() {
        ErrorKind::TimedOut => DialError::TimedOut,
        _ if error.is_unresolved() => DialError::Unresolved(error.io_error().to_string()),
        ErrorKind::ConnectionRefused => DialError::Refused,
        // A dying process can still accept a connection, which it then resets.
        ErrorKind::ConnectionReset
        | ErrorKind::ConnectionAborted
        | ErrorKind::BrokenPipe
        | ErrorKind::NotConnected
        | ErrorKind::UnexpectedEof => DialError::Aborted,
        _ if error.is_tls() => DialError::Rejected(error.to_string()),
        _ => DialError::Other(error.io_error().to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io;

    /// Dials `address`, and returns the error that the dial must end with.
    async fn failure(address: String) -> DialError {
        let dialer = Dialer::new(Duration::from_secs(60)).with_redial(Duration::from_secs(1));
        match dial(Arc::new(dialer), address, 0).await {
            ConnectOutcome::DialFailed(error) => error,
            _ => panic!("the dial did not fail"),
        }
    }

    #[tokio::test]
    async fn classifies_failures() {
        let unused = fairlock_test_support::free_address();
        assert!(matches!(
            failure(unused.to_string()).await,
            DialError::Refused
        ));

        let error = failure("no-such-host.invalid:1".into()).await;
        assert!(matches!(error, DialError::Unresolved(text) if !text.is_empty()));

        let classify_kind = |kind| classify(&ConnectionError::io(io::Error::from(kind)));
        assert!(matches!(
            classify_kind(ErrorKind::ConnectionReset),
            DialError::Aborted
        ));
        assert!(matches!(
            classify_kind(ErrorKind::UnexpectedEof),
            DialError::Aborted
        ));
        assert!(matches!(
            classify_kind(ErrorKind::HostUnreachable),
            DialError::Other(text) if text == "host unreachable"
        ));
    }
}
