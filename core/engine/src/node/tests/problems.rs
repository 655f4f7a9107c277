//! The problems that a node reports to the admin page.

use super::harness::Harness;
use crate::Input;
use crate::metrics::Limit;
use crate::problem::{Problem, ProblemKind};
use fairlock_protocol::limits;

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

#[test]
fn status_reply_separates_problems_from_warnings() {
    let mut server = Harness::start(|_| {});
    let client = server.connect();
    let mut status_with = |reload: &str| {
        server.input(Input::FileProblems(vec![
            Problem::warning(ProblemKind::CertificateExpiring, "expiring"),
            Problem::warning(ProblemKind::Reload, reload),
        ]));
        server.request(client, "S")
    };

    let reply = status_with("invalid");
    assert!(
        reply.ends_with(" problem=invalid warning=expiring"),
        "{reply}"
    );

    // The problem takes precedence if the line has no room for both.
    let reply = status_with(&" ".repeat(limits::LINE_BYTES));
    assert!(
        reply.ends_with("%20") && reply.len() < limits::LINE_BYTES,
        "{reply}"
    );
}
