//! Authentication, the `Host` check and security headers.

use super::AdminServer;
use super::http::{Response, exchange, get, request};
use crate::exit;
use fairlock_test_support::{TempDir, fairlock, outcome};

#[test]
fn public_address_requires_secret() {
    let serve = |more: &[&str]| {
        let mut command = fairlock([
            "--listen",
            "127.0.0.1:0",
            "--ephemeral",
            "--admin",
            "0.0.0.0:0",
        ]);
        command.args(more);
        outcome(command)
    };

    // The server does not start without a secret, or with one that it cannot read.
    let refused = serve(&[]);
    assert_eq!(refused.code, exit::USAGE, "{refused:?}");
    assert!(
        refused
            .err
            .contains("--admin is `0.0.0.0:0`: a non-loopback address requires authentication"),
        "{refused:?}"
    );

    let missing = serve(&["--admin-secret-file", "/nowhere/secret"]);
    assert_eq!(missing.code, exit::FAILED, "{missing:?}");
    assert!(missing.err.contains("/nowhere/secret"), "{missing:?}");

    // With a secret, it starts and requires that secret.
    let dir = TempDir::new("admin-secret");
    let file = dir.write("secret", "open sesame\n");
    let server = AdminServer::start(&["--admin", "0.0.0.0:0", "--admin-secret-file", &file], &[]);
    let port = server.admin.rsplit(':').next().expect("a port");
    let address = format!("127.0.0.1:{port}");

    assert_eq!(get(&address, "/status.json").status, 401);
    let bearer = request(
        &address,
        "GET",
        "/status.json",
        &["Authorization: Bearer open sesame"],
    );
    assert_eq!(bearer.status, 200, "{bearer:?}");
}

#[test]
fn server_with_login_hides_locks_without_admin_secret() {
    let login = [("FAIRLOCK_SECRET", "s3same")];
    let server = AdminServer::start(&["--admin", "127.0.0.1:0"], &login);

    // Not even the clients' secret opens these.
    for path in [
        "/",
        "/status.json",
        "/locks.json",
        "/holders.json?key=a",
        "/waiters.json?key=a",
        "/incidents.json",
    ] {
        let response = request(
            &server.admin,
            "GET",
            path,
            &["Authorization: Bearer s3same"],
        );
        assert_eq!(response.status, 403, "{path}");
        assert!(response.text().contains("admin_secret_file"), "{path}");
    }

    // Monitoring still works.
    for path in ["/metrics", "/healthz", "/readyz"] {
        assert_eq!(server.get(path).status, 200, "{path}");
    }

    // `insecure` opens the page to everyone.
    let open = AdminServer::start(&["--admin", "127.0.0.1:0", "--insecure"], &login);
    assert_eq!(open.get("/locks.json").status, 200);
}

#[test]
fn only_probes_skip_authentication() {
    let server = AdminServer::start(
        &["--admin", "127.0.0.1:0"],
        &[("FAIRLOCK_ADMIN_SECRET", "s3same")],
    );

    // Without the secret, even an unknown path is refused. A prefix of the secret does not suffice.
    for path in [
        "/",
        "/metrics",
        "/status.json",
        "/locks.json",
        "/holders.json?key=a",
        "/waiters.json?key=a",
        "/incidents.json",
        "/nowhere",
    ] {
        let response = server.get(path);
        assert_eq!(response.status, 401, "{path}");
        assert!(
            response
                .header("www-authenticate")
                .is_some_and(|challenge| challenge.starts_with("Basic ")),
            "{path}"
        );

        let wrong = request(&server.admin, "GET", path, &["Authorization: Bearer s3sam"]);
        assert_eq!(wrong.status, 401, "{path}");
    }

    // The probes need no secret.
    for path in ["/healthz", "/readyz"] {
        assert_eq!(server.get(path).status, 200, "{path}");
    }

    // Both schemes work, and no response reveals the secret. The Basic credentials are `x:s3same`.
    for line in [
        "Authorization: Basic eDpzM3NhbWU=",
        "Authorization: Bearer s3same",
    ] {
        for path in ["/", "/metrics", "/status.json"] {
            let response = request(&server.admin, "GET", path, &[line]);
            assert_eq!(response.status, 200, "{path}");
            assert!(!response.text().contains("s3same"), "{path}");
        }
    }
}

/// The `Host` check protects the port against DNS rebinding.
#[test]
fn rejects_unknown_host() {
    const MISDIRECTED_REQUEST: u16 = 421;

    let server = AdminServer::single();
    let with_host = |host: &str| {
        let head =
            format!("GET /status.json HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
        exchange(&server.admin, &head).status
    };

    assert_eq!(with_host("localhost:1"), 200);
    assert_eq!(with_host("rebound.example"), MISDIRECTED_REQUEST);

    let without_host = exchange(&server.admin, "GET / HTTP/1.0\r\n\r\n");
    assert_eq!(without_host.status, MISDIRECTED_REQUEST);
}

#[test]
fn responses_have_security_headers_and_a_fresh_nonce() {
    let server = AdminServer::single();
    for path in [
        "/",
        "/status.json",
        "/metrics",
        "/readyz",
        "/nowhere",
        "/locks.json?limit=no",
    ] {
        let response = server.get(path);
        assert_eq!(response.header("cache-control"), Some("no-store"), "{path}");
        assert_eq!(
            response.header("x-content-type-options"),
            Some("nosniff"),
            "{path}"
        );

        let policy = response
            .header("content-security-policy")
            .expect("a policy");
        assert!(
            policy.starts_with("default-src 'none'; "),
            "{path}: {policy}"
        );
        assert!(
            policy.contains("frame-ancestors 'none'") && !policy.contains("unsafe"),
            "{path}: {policy}"
        );
    }

    // The page's style and scripts carry the policy's nonce, and no placeholder is left.
    let pages = [server.get("/"), server.get("/")];
    for page in &pages {
        let attribute = format!("nonce=\"{}\"", policy_nonce(page));
        let uses = page.text().matches(&attribute).count();
        assert_eq!(uses, 3, "the style, the import map and the script");
        assert!(!page.text().contains("{{nonce}}"));
    }

    assert_ne!(policy_nonce(&pages[0]), policy_nonce(&pages[1]));
}

/// Returns the nonce that the response's policy requires of scripts.
fn policy_nonce(response: &Response) -> &str {
    let policy = response
        .header("content-security-policy")
        .expect("a policy");
    let (_, rest) = policy.split_once("script-src 'nonce-").expect("a nonce");
    let (nonce, _) = rest.split_once('\'').expect("a closing quote");
    nonce
}
