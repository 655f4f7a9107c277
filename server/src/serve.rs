//! `fairlock serve`: runs a node, with logging, signal handling and systemd notification.

use crate::admin::Admin;
use crate::arguments::ServeArgs;
use crate::exit::{self, Failure};
use crate::sys::signal::{SIGHUP, SIGINT, SIGTERM, Signals};
use crate::sys::{self, memory};
use crate::{logging, stderr, suggest, text};
use fairlock::__internal::protocol::limits::DEFAULT_PORT;
use fairlock::__internal::server::{preflight, view, warn_if_world_accessible};
use fairlock::server::Settings;
use fairlock::{Server, ServerError};
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::thread;

pub(crate) fn serve(arguments: &ServeArgs) -> Result<u8, Failure> {
    memory::configure_allocator();

    let loaded = arguments.settings.load()?;
    let settings = loaded.settings;

    stderr::start_queue().map_err(ServerError::System)?;
    logging::init(settings.log_format, settings.log_level);
    for line in loaded.overrides {
        tracing::info!("{line}");
    }
    if let Some(path) = loaded.file_with_secret {
        warn_if_world_accessible("configuration file", &path);
    }
    for (name, suggestion) in suggest::server_env_typos() {
        tracing::warn!("ignoring unknown variable {name}; did you mean {suggestion}?");
    }

    let runtime = crate::runtime()?;
    if arguments.check {
        runtime.block_on(preflight(&settings))?;
        writeln!(io::stdout(), "the configuration is valid")?;
        return Ok(exit::OK);
    }
    runtime.block_on(run(settings))
}

async fn run(mut settings: Settings) -> Result<u8, Failure> {
    // Install the handlers first so that a signal during startup is not lost.
    let mut stop = Signals::new(&[SIGINT, SIGTERM])?;
    let mut hangup = Signals::new(&[SIGHUP])?;

    let cluster = servers_value(settings.peers.as_deref());
    let auth = auth_options(&settings);
    let admin = Admin::bind(&settings)?;

    // Without `listen` or `node`, the builder would take a free port. Set the address explicitly,
    // so that the command uses the default port.
    if settings.node.is_none() {
        settings.listen = Some(settings.listen_address().to_owned());
    }
    let builder = Server::builder().settings(settings).log_directly();
    let mut server = builder.start().await?;

    let node = view(&server);
    memory::start_trimming(move || Some(node.status()?.stats.memory_used));
    let admin = admin.map(|admin| admin.serve(view(&server))).transpose()?;

    let address = server.address();
    // Print on another thread. Standard output may be a full pipe, and a blocked write must not
    // delay the handling of signals.
    thread::Builder::new()
        .spawn(move || announce(address, admin, &cluster, &auth))
        .map_err(ServerError::System)?;
    notify_systemd("READY=1");

    loop {
        tokio::select! {
            _ = hangup.next() => server.reload(),
            _ = stop.next() => break,
            () = server.stopped() => break,
        }
    }

    notify_systemd("STOPPING=1");
    server.stop().await?;
    Ok(exit::OK)
}

/// Converts the peer list to a `--servers` value, which is empty for a single node.
fn servers_value(peers: Option<&str>) -> String {
    let addresses = peers.into_iter().flat_map(|peers| peers.split(','));
    // A `-` is the placeholder for a removed node.
    let addresses = addresses.map(str::trim).filter(|address| *address != "-");
    addresses.collect::<Vec<_>>().join(",")
}

/// Prints the bound addresses and an example command. Write errors are ignored because a script may
/// close the pipe after the first line.
fn announce(address: SocketAddr, admin: Option<SocketAddr>, cluster: &str, auth: &str) {
    let servers = servers_option(address, cluster);
    let mut out = io::stdout().lock();
    let _ = writeln!(out, "listening on {address}");
    if let Some(admin) = admin {
        let _ = writeln!(out, "admin on {admin}");
    }
    let _ = writeln!(
        out,
        "try it: fairlock run {servers}{auth}my-key -- echo \"I hold the lock\""
    );
    let _ = out.flush();
}

/// The example command's authentication options, with placeholders for unknown paths.
fn auth_options(settings: &Settings) -> String {
    let mut options = String::new();
    match &settings.secret_file {
        Some(path) => {
            let path = text::key(path.as_os_str().as_encoded_bytes());
            options += &format!("--secret-file {path} ");
        }
        None if settings.secret.is_some() || settings.users_file.is_some() => {
            options += "--secret-file SECRET ";
        }
        None => {}
    }

    if settings.tls_cert.is_some() {
        // The client needs the CA of the server's certificate. Do not fall back to `tls_client_ca`,
        // which may have signed only the client certificates.
        match &settings.tls_ca {
            Some(path) => {
                let path = text::key(path.as_os_str().as_encoded_bytes());
                options += &format!("--ca-file {path} ");
            }
            None => options += "--ca-file CA.pem ",
        }
    }

    if settings.requires_client_certificates() {
        options += "--cert-file CLIENT.pem --key-file CLIENT.key ";
    }
    options
}

/// The example command's `--servers` option, omitted for the default address.
fn servers_option(address: SocketAddr, cluster: &str) -> String {
    if !cluster.is_empty() {
        return format!("--servers {cluster} ");
    }

    let local = [Ipv4Addr::LOCALHOST, Ipv4Addr::UNSPECIFIED].map(IpAddr::from);
    if address.port() == DEFAULT_PORT && local.contains(&address.ip()) {
        String::new()
    } else {
        format!("--servers {address} ")
    }
}

/// Does nothing unless `NOTIFY_SOCKET` is set.
fn notify_systemd(state: &str) {
    if let Err(error) = sys::notify_systemd(state) {
        tracing::warn!(%error, "cannot notify systemd");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn example_includes_auth_options() {
        for (options, expected) in [
            (&[][..], ""),
            (&[("secret", "x")], "--secret-file SECRET "),
            (&[("users_file", "u.toml")], "--secret-file SECRET "),
            (
                &[("secret_file", "my secret"), ("users_file", "u.toml")],
                "--secret-file 'my secret' ",
            ),
            (
                &[("tls_cert", "a.pem"), ("tls_ca", "my ca.pem")],
                "--ca-file 'my ca.pem' ",
            ),
            (
                &[("tls_cert", "a.pem"), ("tls_client_ca", "ca.pem")],
                "--ca-file CA.pem --cert-file CLIENT.pem --key-file CLIENT.key ",
            ),
            (
                &[
                    ("tls_cert", "a.pem"),
                    ("tls_client_ca", "ca.pem"),
                    ("tls_client_auth", "optional"),
                ],
                "--ca-file CA.pem ",
            ),
        ] {
            let mut settings = Settings::default();
            for (name, text) in options {
                settings.set(name, text).expect("valid setting");
            }

            assert_eq!(auth_options(&settings), expected);
        }
    }

    #[test]
    fn example_omits_default_address() {
        for (address, cluster, expected) in [
            ("127.0.0.1:7420", "", ""),
            ("0.0.0.0:7420", "", ""),
            ("127.0.0.2:7420", "", "--servers 127.0.0.2:7420 "),
            ("[::1]:7420", "", "--servers [::1]:7420 "),
            ("127.0.0.1:7421", "", "--servers 127.0.0.1:7421 "),
            ("127.0.0.1:7420", "a:1,b:2", "--servers a:1,b:2 "),
        ] {
            let address = address.parse().expect("an address");
            assert_eq!(servers_option(address, cluster), expected);
        }
    }
}
