//! `fairlock demo`.

use fairlock_test_support::{fairlock, outcome};

#[test]
fn demo_completes_all_steps() {
    // The demo starts its own servers, and must ignore the client settings in the environment.
    let mut command = fairlock(["demo", "--fast"]);
    command.env("FAIRLOCK_SERVERS", "127.0.0.1:1");
    command.env("FAIRLOCK_TLS", "true");
    let outcome = outcome(command);
    assert_eq!((outcome.code, outcome.err.as_str()), (0, ""), "{outcome:?}");

    let mut rest = outcome.out.as_str();
    for needle in [
        "Started a server",
        "anna acquires",
        "ben waits at position 1",
        "chloe waits at position 2",
        "ben acquires",
        "chloe acquires",
        "ben gets an error",
        "eve records her token",
        "frank records his token",
        "rejected",
        "frank writes 120: accepted",
        "is killed",
        "ben acquires",
        "shuts down gracefully",
        "chloe acquires",
        "try it yourself",
    ] {
        let at = rest
            .find(needle)
            .unwrap_or_else(|| panic!("{needle} is missing, or too early: {}", outcome.out));
        rest = &rest[at..];
    }
}
