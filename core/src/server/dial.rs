//! Connects to peers and classifies the failures for the election.

use super::connection::{Connecting, Outcome};
use crate::net::{Address, ConnectionError, Dialer};
use crate::sys;
use fairlock_state::cluster::DialError;
use std::io::ErrorKind;
use std::sync::Arc;

pub(super) fn dial(dialer: Arc<Dialer>, address: String) -> Connecting {
    Box::pin(async move {
        let address = match Address::parse(&address) {
            Ok(address) => address,
            Err(error) => return Outcome::DialFailed(DialError::Unresolved(error.to_string())),
        };
        match dialer.dial(&address, 0).await {
            Ok(transport) => {
                sys::server::configure_socket(transport.socket().stream());
                Outcome::Connected(Box::pin(transport))
            }
            Err(error) => Outcome::DialFailed(classify(&error)),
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
        _ => DialError::TimedOut,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io;
    use std::time::Duration;

    async fn failure(address: String) -> DialError {
        let dialer = Dialer::new(Duration::from_secs(60)).with_redial(Duration::from_secs(1));
        match dial(Arc::new(dialer), address).await {
            Outcome::DialFailed(error) => error,
            _ => panic!("the dial did not fail"),
        }
    }

    #[tokio::test]
    async fn classifies_failures() {
        let unused = crate::Server::free_address().unwrap();
        assert!(matches!(
            failure(unused.to_string()).await,
            DialError::Refused
        ));
        let error = failure("no-such-host.invalid:1".into()).await;
        assert!(matches!(error, DialError::Unresolved(text) if !text.is_empty()));
        let of = |kind| classify(&io::Error::from(kind).into());
        assert!(matches!(of(ErrorKind::ConnectionReset), DialError::Aborted));
        assert!(matches!(of(ErrorKind::UnexpectedEof), DialError::Aborted));
        assert!(matches!(
            of(ErrorKind::HostUnreachable),
            DialError::TimedOut
        ));
    }
}
