//! Enabling the admin endpoint, and conflicts over its port.

use super::AdminServer;
use crate::exit;
use crate::support::Server;
use fairlock_test_support::{Process, fairlock, free_address, outcome};
use std::net::TcpListener;

#[test]
fn disabled_by_default() {
    let mut plain = Server::start().process();
    assert!(plain.line().starts_with("try it: "), "no admin line");

    // With `--admin`, the bound address is printed before that line.
    let mut server = AdminServer::single();
    assert!(!server.admin.ends_with(":0"), "{}", server.admin);
    assert!(server.process.line().starts_with("try it: "));
}

#[test]
fn port_in_use_fails_startup() {
    let holder = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = holder.local_addr().expect("bound").to_string();

    let output = outcome(fairlock([
        "--listen",
        "127.0.0.1:0",
        "--ephemeral",
        "--admin",
        &address,
    ]));

    assert_eq!(
        (output.code, &*output.out),
        (exit::FAILED, ""),
        "{output:?}"
    );
    let expected = format!("cannot listen on {address} for the admin page: address in use");
    assert!(output.err.contains(&expected), "{output:?}");
}

/// The conflict must be reported as a usage error, rather than as a failure to bind.
#[test]
fn rejects_port_shared_with_listen() {
    let free = free_address().port();
    let address = format!("127.0.0.1:{free}");
    let other = format!("127.0.0.2:{free}");
    let wildcard = format!("0.0.0.0:{free}");
    let peers = format!("{address},127.0.0.1:1");

    // The error names the setting and the address with which `--admin` conflicts.
    let assert_conflict = |arguments: &[&str], setting: &str, address: &str| {
        let mut command = fairlock(["serve", "--ephemeral"]);
        command.args(arguments);
        let output = outcome(command);

        assert_eq!((output.code, &*output.out), (exit::USAGE, ""), "{output:?}");
        for words in ["--admin", setting, address, "same port"] {
            assert!(output.err.contains(words), "{words}: {output:?}");
        }
    };

    let same = ["--listen", &address, "--admin", &address];
    assert_conflict(&same, "`listen`", &address);

    // A wildcard overlaps every address. It is public, so it needs `--insecure`.
    let wildcard_admin = ["--listen", &address, "--admin", &wildcard, "--insecure"];
    assert_conflict(&wildcard_admin, "`listen`", &address);

    let wildcard_listen = ["--listen", &wildcard, "--admin", &address, "--insecure"];
    assert_conflict(&wildcard_listen, "`listen`", &wildcard);

    // Without `--listen`, the server listens on `--node`, or else on the default address.
    let in_cluster = ["--peers", &peers, "--node", &address, "--admin", &address];
    assert_conflict(&in_cluster, "`node`", &address);

    let default_listen = "127.0.0.1:7420";
    assert_conflict(&["--admin", default_listen], "`listen`", default_listen);

    // The same port is allowed on another address.
    if std::net::TcpListener::bind("127.0.0.2:0").is_err() {
        return fairlock_test_support::skip("one port on two addresses needs 127.0.0.2");
    }

    let both = ["--listen", &address, "--admin", &other, "--insecure"];
    let mut command = fairlock(["serve", "--ephemeral"]);
    command.args(both);
    let server = AdminServer::from_process(Process::start(command));
    assert_eq!(server.admin, other);
}
