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

#[test]
fn rejects_port_shared_with_listen() {
    let free = free_address().port();
    let address = format!("127.0.0.1:{free}");
    let other = format!("127.0.0.2:{free}");
    let wildcard = format!("0.0.0.0:{free}");
    let peers = format!("{address},127.0.0.1:1");

    for (arguments, clients) in [
        (
            &["--listen", &address, "--admin", &address][..],
            ["`listen`", &*address],
        ),
        (
            &["--listen", &address, "--admin", &wildcard, "--insecure"],
            ["`listen`", &address],
        ),
        (
            &["--listen", &wildcard, "--admin", &address, "--insecure"],
            ["`listen`", &wildcard],
        ),
        (
            &["--peers", &peers, "--node", &address, "--admin", &address],
            ["`node`", &address],
        ),
        (
            &["--admin", "127.0.0.1:7420"],
            ["`listen`", "127.0.0.1:7420"],
        ),
    ] {
        let mut command = fairlock(["serve", "--ephemeral"]);
        command.args(arguments);
        let output = outcome(command);

        assert_eq!((output.code, &*output.out), (exit::USAGE, ""), "{output:?}");
        for words in [&["--admin"][..], &clients[..], &["same port"]].concat() {
            assert!(output.err.contains(words), "{words}: {output:?}");
        }
    }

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
