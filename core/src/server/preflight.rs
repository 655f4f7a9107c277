//! Validates the settings of a server and the files that they name, without starting it.

use super::credentials::Credentials;
use super::error::ServerError;
use super::settings::Settings;
use super::{dial, disk, startup};
use crate::net::Dialer;
use std::sync::Arc;

/// Fails if a start or a reload would reject the settings or their files, and logs the warnings
/// of a start.
///
/// It reads files and resolves host names, but it binds, dials, locks and writes nothing. It can
/// therefore run beside a server with the same settings. Reading the files blocks.
///
/// # Errors
///
/// Returns the first problem.
pub async fn preflight(settings: &Settings) -> Result<(), ServerError> {
    settings.check()?;
    Credentials::load(settings)?.check_reloadable()?;

    settings.admin_addresses()?;
    let address = settings.listen_addresses()?[0];
    let members = settings.cluster_config()?.membership;
    let dialer = Arc::new(Dialer::new(settings.failure_timeout));
    for (peer, ips) in dial::resolve_peers(&dialer, &members).await {
        settings.check_reachable(address, peer.as_str(), &ips)?;
    }

    if let Some(path) = &settings.data_dir {
        disk::check_access(path)?;
        disk::check_mode(path, settings.cluster_mode, settings.node.as_deref())?;
    }

    startup::log_warnings(settings, address);
    Ok(())
}
