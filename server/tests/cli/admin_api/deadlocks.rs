//! The report of a possible deadlock.

use super::*;
use fairlock_test_support::wait_for;

#[test]
fn deadlock_is_logged_counted_and_shown_by_inspect() {
    let mut server = AdminServer::single();
    let address = server.address.clone();
    let inspect = |arguments: &[&str]| {
        outcome(fairlock(
            [&["--servers", &address, "inspect"], arguments].concat(),
        ))
        .out
    };
    let [mut a, mut b] = ["a", "b"].map(|name| {
        let mut client = RawClient::connect(&server.address);
        client.request(&format!("H 1 name=worker-{name}"));
        client.acquire(&format!("A {name} 600 0"));
        client
    });
    a.send_line("A b 600 0");
    b.send_line("A a 600 0");
    let text = wait_for("the report", || {
        Some(inspect(&["a"])).filter(|text| text.contains("possible deadlock"))
    });
    let blocked = format!("for b, blocked by worker-b at {}", b.local());
    assert!(text.contains(&blocked), "{text}");
    let json: Value = serde_json::from_str(&inspect(&["--json", "b"])).unwrap();
    let wait = &json["deadlock"][1];
    let fields = ["name", "key", "blocker_name"].map(|field| wait[field].as_str());
    assert_eq!(fields, ["worker-b", "a", "worker-a"].map(Some));

    let log = server.process.wait_for_stderr("possible deadlock");
    assert!(log.contains(&format!("waits {blocked}")), "{log}");
    let gauge = || server.scrape().value("fairlock_possible_deadlocks");
    assert_eq!(gauge(), 1.0);
    drop(b);
    eventually("the report ends", || gauge() == 0.0);
}
