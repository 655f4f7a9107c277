//! Helpers that start embedded servers.

use fairlock::Server;
use fairlock::server::Settings;

/// Starts a server on a free port, with changed settings.
pub(crate) fn server_with(change: impl FnOnce(&mut Settings)) -> Server {
    let mut settings = Settings::default();
    settings.listen = Some("127.0.0.1:0".to_owned());
    change(&mut settings);
    Server::builder()
        .settings(settings)
        .start_blocking()
        .expect("start server")
}

/// Starts a server on a free port.
pub(crate) fn server() -> Server {
    server_with(|_| {})
}
