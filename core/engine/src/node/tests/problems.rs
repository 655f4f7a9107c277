//! The problems that a node reports to the admin page.

use super::harness::Harness;
use crate::metrics::Limit;
use crate::problem::ProblemKind;

/// How long a refusal is reported, in milliseconds.
const MINUTE: u64 = 60_000;

/// Returns the kind of each problem, and whether it refuses clients now.
fn problems(server: &Harness) -> Vec<(ProblemKind, bool)> {
    let problems = server.node.problems(server.now.time).into_iter();
    problems
        .map(|problem| (problem.kind, problem.refuses_clients))
        .collect()
}

#[test]
fn limit_is_reported_until_a_minute_after_its_last_refusal() {
    // One lock fills the memory.
    let mut server = Harness::start(|config| config.engine.max_memory = 1);
    let client = server.connect();
    assert_eq!(problems(&server), []);

    let memory = ProblemKind::Limit(Limit::Memory);
    server.acquire(client, "A first 1 -");
    assert_eq!(problems(&server), [(memory, true)]);

    // The limit refuses a request, and the lease of 1 s then frees the memory.
    let reply = server.request(client, "A second 1 -");
    assert!(reply.contains("busy"), "{reply}");
    server.advance(MINUTE - 1);
    assert_eq!(problems(&server), [(memory, false)]);

    server.advance(1);
    assert_eq!(problems(&server), []);
}

#[test]
fn failed_accept_is_reported_for_a_minute() {
    let mut server = Harness::start(|_| {});
    let now = server.now.time;
    server.node.counters_mut().record_accept_error(now);
    assert_eq!(problems(&server), [(ProblemKind::Accept, false)]);

    server.advance(MINUTE);
    assert_eq!(problems(&server), []);
}
