//! The read-only HTTP admin endpoint: dashboard, metrics, health checks and JSON API.
//!
//! It has its own port and thread, and reads the server's state through [`ServerView`]. A request
//! passes through `http` (TLS and connection limits), `auth` and `routes`.

mod auth;
mod http;
mod json;
mod metrics;
mod page;
mod problems;
mod query;
mod routes;

use crate::exit::Failure;
use auth::Auth;
use fairlock::__internal::server::ServerView;
use fairlock::server::Settings;
use std::io;
use std::net::{SocketAddr, TcpListener};

/// The listen backlog. A burst of connections can fill the default of 128. A health check would
/// then wait a second for TCP to retransmit, and one second is a common timeout for such checks.
const BACKLOG: i32 = 1024;

/// The admin listener. It is bound before the server starts, so that a port conflict fails early.
pub(crate) struct Admin {
    listener: TcpListener,
    auth: Auth,
    /// Whether the node has a certificate that the admin endpoint does not use.
    has_unused_certificate: bool,
}

impl Admin {
    /// Binds the `admin` address, if it is set.
    pub(crate) fn bind(settings: &Settings) -> Result<Option<Admin>, Failure> {
        let addresses = settings.admin_addresses()?;
        let Some(first) = addresses.first() else {
            return Ok(None);
        };

        let listener = bind_first(&addresses)?;
        // The socket is already listening. Calling `listen` again only changes its backlog.
        socket2::SockRef::from(&listener)
            .listen(BACKLOG)
            .and_then(|()| listener.set_nonblocking(true))
            .map_err(|error| bind_error(first, &error))?;

        Ok(Some(Admin {
            listener,
            auth: Auth::new(settings),
            has_unused_certificate: settings.tls_cert.is_some() && !settings.admin_tls,
        }))
    }

    /// Starts serving on a background thread and returns the bound address.
    pub(crate) fn serve(self, view: ServerView) -> Result<SocketAddr, Failure> {
        let failed = |error| Failure::other(format_args!("admin: {error}"));
        let address = self.listener.local_addr().map_err(failed)?;

        let exposes_secret = !address.ip().is_loopback() && !view.admin_secrets().is_empty();
        if self.has_unused_certificate && exposes_secret {
            tracing::warn!(%address, "the admin secret is not encrypted, set `admin_tls`");
        }

        if self.auth.hides_locks() && view.admin_secrets().is_empty() {
            tracing::info!("the admin page is closed, set `admin_secret_file` to open it");
        }

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(routes::BLOCKING_THREADS)
            .build()
            .map_err(failed)?;

        let router = routes::router(view.clone(), self.auth);
        std::thread::Builder::new()
            .name("fairlock-admin".to_owned())
            .spawn(move || runtime.block_on(http::serve(self.listener, router, view)))
            .map_err(failed)?;
        Ok(address)
    }
}

/// Listens on the first of `addresses` that can be bound. They are the resolved addresses of one
/// name. Fails if any of them is in use, because that name would otherwise lead to two servers.
fn bind_first(addresses: &[SocketAddr]) -> Result<TcpListener, Failure> {
    // These trial listeners are closed at once.
    for address in addresses {
        if let Err(error) = TcpListener::bind(address)
            && error.kind() == io::ErrorKind::AddrInUse
        {
            return Err(bind_error(address, &error));
        }
    }
    TcpListener::bind(addresses).map_err(|error| bind_error(&addresses[0], &error))
}

fn bind_error(address: &SocketAddr, error: &io::Error) -> Failure {
    let text = match error.kind() {
        io::ErrorKind::AddrInUse => {
            "address in use; stop the other process or change `admin`".to_owned()
        }
        _ => error.to_string(),
    };
    let message = format!("cannot listen on {address} for the admin page: {text}");
    Failure::other(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skips_unavailable_address_but_not_one_in_use() {
        // 192.0.2.1 is reserved for documentation, so this host cannot bind it.
        let foreign = "192.0.2.1:0".parse().unwrap();
        let free = "127.0.0.1:0".parse().unwrap();
        let first = bind_first(&[foreign, free]).unwrap();
        let used = first.local_addr().unwrap();

        // An address in use is an error wherever it is in the list.
        for addresses in [[used, free], [free, used]] {
            let error = bind_first(&addresses).unwrap_err();
            assert!(error.message.contains(&used.to_string()), "{error:?}");
        }

        assert!(bind_first(&[free, foreign, free]).is_ok());
    }
}
