//! Incidents in the log and in JSON. The node's own tests cover their causes.

use super::{AdminServer, hold, send_acquire};
use serde_json::{Value, json};

/// A lease in seconds that expires almost at once, which causes an incident.
const SHORT_LEASE: f64 = 0.05;

/// A key or a client's name must not be able to forge a log line or to control a terminal.
#[test]
fn expiry_is_logged_escaped_and_listed() {
    let mut server = AdminServer::single();
    let mut client = server.client();
    client.send(b"H 1 name=job%1B[2J\n");
    send_acquire(&mut client, b"a\nb", &format!("{SHORT_LEASE} -"));

    let line = server.process.wait_for_stderr("lease expired");
    assert!(line.contains(r#" key="a\nb" token="#), "{line}");
    assert!(
        line.contains(r#" client="job\u{1b}[2J" address="127.0.0.1:"#),
        "{line}"
    );

    // The endpoint returns the original text.
    let incident = &server.json("/incidents.json?key=a%0Ab")["incidents"][0];
    assert_eq!(incident["kind"], "expired");
    assert_eq!(incident["key"], "a\nb");
    assert_eq!(incident["client"]["name"], "job\u{1b}[2J");
}

/// Many JSON parsers read numbers as doubles, which cannot hold every 64-bit integer.
#[test]
fn json_log_has_tokens_as_strings() {
    let mut server = AdminServer::start(&["--admin", "127.0.0.1:0", "--log-format", "json"], &[]);
    let reply = server.client().request(&format!("A k {SHORT_LEASE} -"));

    let line = server.process.wait_for_stderr("lease expired");
    let event: Value = serde_json::from_str(&line).expect("JSON");
    let token = reply.strip_prefix("A k ").expect("a grant");
    assert_eq!(event["token"].as_str(), Some(token));
}

#[test]
fn incidents_are_filtered_and_paged() {
    let server = AdminServer::single();
    let mut holder = server.client();
    let mut operator = server.client();

    // Each forced release is an incident.
    for key in ["a", "ab", "b"] {
        let token = hold(&mut holder, key.as_bytes());
        operator.request(&format!("R {key} {token} force=1"));
    }

    // Incidents are listed newest first. The oldest is the node's role change, which has no key.
    // IDs count from 1, so `ab` has ID 3. `next` is the last ID on a page that is not the last.
    for (query, keys, next) in [
        ("", json!(["b", "ab", "a", null]), Value::Null),
        ("limit=2", json!(["b", "ab"]), json!(3)),
        ("limit=2&before=3", json!(["a", null]), Value::Null),
        ("key=a", json!(["a"]), Value::Null),
        ("prefix=a", json!(["ab", "a"]), Value::Null),
        ("kind=role_changed", json!([null]), Value::Null),
    ] {
        let page = server.json(&format!("/incidents.json?{query}"));
        let incidents = page["incidents"].as_array().expect("a list").iter();
        let found: Value = incidents.map(|incident| incident["key"].clone()).collect();
        assert_eq!(found, keys, "{query}");
        assert_eq!(page["next"], next, "{query}");
    }

    assert_eq!(server.get("/incidents.json?kind=other").status, 400);
}
