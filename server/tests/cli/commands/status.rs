//! `status` with single nodes. See `cluster` and `health` for clusters.

use super::json;
use crate::exit;
use crate::support::Server;
use fairlock_test_support::{Process, fairlock, outcome};
use rustix::process::Signal;

#[test]
fn status_shows_down_nodes() {
    let server = Server::start();
    server.acquire("k");
    let status = json(&server.run(&["status", "--json"]).out);
    let node = &status["nodes"][0];
    assert_eq!(node["role"], "active", "{status}");
    assert_eq!(node["held"], 1, "{status}");

    // Nothing listens on port 1. The command succeeds, because the active node answers.
    let both = format!("{},127.0.0.1:1", server.address);
    let table = outcome(fairlock(["status", "--servers", &both]));
    assert_eq!(table.code, 0, "{table:?}");
    // A header, two nodes, the cluster mode and the cluster ID.
    assert_eq!(table.out.lines().count(), 5, "{table:?}");
    assert!(
        table.out.contains("active") && table.out.contains("down"),
        "{table:?}"
    );
}

#[test]
fn status_distinguishes_rejection_from_outage() {
    let open = Server::start();
    let protected = Server::start_with(&[], &[("FAIRLOCK_SECRET", "open sesame")]);
    let both = format!("{},{}", open.address, protected.address);
    let table = outcome(fairlock(["status", "--servers", &both]));

    // The second word of each line: the header, two nodes, the cluster mode and the cluster ID.
    let roles = table.out.lines().map(|row| row.split_whitespace().nth(1));
    assert!(
        roles.eq(["ROLE", "active", "error", "mode:", "ID:"].map(Some)),
        "{table:?}"
    );
}

#[test]
fn status_lists_all_errors() {
    // Nothing listens on ports 1 and 2. The error names each server once.
    let output = outcome(fairlock(["status", "--servers", "127.0.0.1:1,127.0.0.1:2"]));
    assert_eq!(output.code, exit::UNREACHABLE, "{output:?}");
    for server in ["127.0.0.1:1: ", "127.0.0.1:2: "] {
        assert_eq!(output.err.matches(server).count(), 1, "{output:?}");
    }
}

#[test]
fn status_fails_on_two_clusters() {
    // Each server creates a cluster ID of its own.
    let one = Server::start();
    let other = Server::start();
    let both = format!("{},{}", one.address, other.address);

    for more in [&[][..], &["--json"]] {
        let output = outcome(fairlock([&["status", "--servers", &both], more].concat()));
        assert_eq!(output.code, exit::FAILED, "{output:?}");
        assert!(output.out.contains(&one.address), "{output:?}");
        let begin = "fairlock: the servers belong to different clusters";
        assert!(output.err.starts_with(begin), "{output:?}");

        // The output shows both IDs, and the error says which server has which.
        for server in [&one, &other] {
            let status = json(&outcome(server.fairlock(["status", "--json"])).out);
            let id = status["nodes"][0]["cluster_id"].as_str().unwrap();
            assert!(output.out.contains(id), "{output:?}");
            let named = format!("{id} ({})", server.address);
            assert!(output.err.contains(&named), "{output:?}");
        }
    }

    // One server alone is healthy.
    let alone = outcome(fairlock(["status", "--servers", &one.address]));
    assert_eq!((alone.code, alone.err.as_str()), (0, ""), "{alone:?}");
}

#[test]
fn status_watches_until_interrupted() {
    let server = Server::start();
    let mut watching = Process::start(server.fairlock(["status", "--json", "--watch"]));

    // A second report shows that the command repeats.
    for _ in 0..2 {
        assert_eq!(json(&watching.line())["nodes"][0]["role"], "active");
    }

    watching.signal(Signal::INT);
    assert_eq!(watching.wait().code, exit::killed_by(Signal::INT));
}
