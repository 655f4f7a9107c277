//! The JSON endpoints that list locks, holders and waiters.

use super::{AdminServer, HOLD_SECONDS, hold, send_acquire};
use fairlock::__internal::protocol::limits::KEY_BYTES;
use fairlock_test_support::{eventually, fairlock, outcome, wait_for};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The number of rows on a page if the request has no `limit`.
const DEFAULT_LIMIT: usize = 100;
/// The highest valid `limit`.
const MAX_LIMIT: usize = 1000;

fn rows(list: &Value) -> &[Value] {
    list.as_array().expect("a list")
}

/// Returns the key of each row. They must be valid UTF-8.
fn keys(list: &Value) -> Vec<&str> {
    let keys = rows(list)
        .iter()
        .map(|row| row["key"].as_str().expect("a key"));
    keys.collect()
}

fn seconds(time: &Value) -> f64 {
    time.as_f64().expect("seconds")
}

#[test]
fn contended_keys_oldest_locks_and_waiters_are_listed() {
    /// A generous bound on the seconds between a grant and its listing.
    const MAX_ELAPSED: f64 = 100.0;

    let server = AdminServer::single();
    let mut holder = server.client();
    holder.request("H 1 name=holder%20one");
    let old_token = hold(&mut holder, b"old");
    hold(&mut holder, b"middle");
    hold(&mut holder, b"young");

    // Two requests wait for `middle`, and one for `young`.
    let mut waiter = server.client();
    for key in ["middle", "young", "middle"] {
        waiter.send_line(&format!("A {key} 30 60"));
    }

    let status = wait_for("both lists are right", || {
        let status = server.json("/status.json");
        let is_right = keys(&status["contended_keys"]) == ["middle", "young"]
            && keys(&status["oldest_locks"]) == ["old", "middle", "young"];
        is_right.then_some(status)
    });
    assert_eq!(status["scan_complete"], true);

    // The contended keys are the second and third of the oldest locks.
    let contended = &status["contended_keys"];
    let oldest = &status["oldest_locks"];
    assert_eq!(contended[0]["waiters"], 2);
    assert_eq!(contended[0]["holder_age"], oldest[1]["age"]);
    assert_eq!(contended[1]["waiters"], 1);
    assert_eq!(contended[1]["holder_age"], oldest[2]["age"]);

    // A lock's row describes its holder.
    let old = &oldest[0];
    assert_eq!(old["token"], old_token);
    assert_eq!(old["name"], "holder one");
    assert!(seconds(&old["age"]) > 0.0, "{old}");
    let elapsed = HOLD_SECONDS - seconds(&old["remaining"]);
    assert!((0.0..MAX_ELAPSED).contains(&elapsed), "{old}");

    assert_lists_two_waiters(&server, "middle");
    let unknown = server.json("/waiters.json?key=nobody");
    assert_eq!(unknown["waiters"], json!([]));

    // The metrics summarize the same lists.
    let scrape = server.scrape();
    assert_eq!(scrape.value("fairlock_longest_queue_requests"), 2.0);
    let age = scrape.value("fairlock_oldest_hold_seconds");
    assert!(age > 0.0 && age < HOLD_SECONDS, "{age}");
    eventually("a wait is reported", || {
        server.scrape().value("fairlock_oldest_wait_seconds") > 0.0
    });

    // A released lock leaves the list.
    holder.request(&format!("R old {old_token}"));
    eventually("the lock is no longer listed", || {
        keys(&server.json("/status.json")["oldest_locks"])[0] != "old"
    });
}

fn assert_lists_two_waiters(server: &AdminServer, key: &str) {
    let queue = server.json(&format!("/waiters.json?key={key}"));
    assert_eq!(queue["key"], key);
    assert_eq!(queue["count"], 2);

    let [first, second] = rows(&queue["waiters"]) else {
        panic!("expected two waiters: {queue}");
    };
    assert_eq!(first["position"], 1);
    assert_eq!(second["position"], 2);
    assert!(seconds(&first["waited"]) >= seconds(&second["waited"]));

    // `limit` shortens the list, but does not affect `count`.
    let page = server.json(&format!("/waiters.json?key={key}&limit=1"));
    assert_eq!(rows(&page["waiters"]).len(), 1);
    assert_eq!(page["count"], 2);
}

/// A leader is meant to keep its key. Having a value does not make a holder a leader.
#[test]
fn stuck_lock_is_reported_but_leader_is_not() {
    let server = AdminServer::single();
    let mut client = server.client();
    client.acquire("A leader 600 - campaign=1");
    client.acquire("A stuck 600 - value=note");

    // The leader is older, but it is not listed.
    eventually("only the stuck lock is listed", || {
        keys(&server.json("/status.json")["oldest_locks"]) == ["stuck"]
    });

    // It takes two timeouts behind one holder to make a streak of failures.
    for _ in 0..2 {
        let reply = client.request("A stuck 600 0.01");
        assert!(reply.starts_with("T stuck"), "{reply}");
    }
    assert!(
        server
            .scrape()
            .value("fairlock_longest_failure_streak_seconds")
            > 0.0
    );
}

#[test]
fn pagination_lists_each_key_once() {
    const LIMIT: usize = 100;
    /// The keys with each of the two prefixes, which fill two and a half pages.
    const KEYS: usize = 2 * LIMIT + LIMIT / 2;

    let server = AdminServer::single();
    let mut client = server.client();
    for number in 0..KEYS {
        hold(&mut client, format!("a:{number}").as_bytes());
        hold(&mut client, format!("b:{number}").as_bytes());
    }

    // Follow `next` to the last page.
    let first_page = format!("/locks.json?prefix=a:&limit={LIMIT}");
    let mut path = first_page.clone();
    let mut seen = Vec::new();
    loop {
        let page = server.json(&path);
        let listed = keys(&page["locks"]);
        assert!(listed.len() <= LIMIT);
        seen.extend(listed.into_iter().map(str::to_owned));

        let Some(next) = page["next"]["key"].as_str() else {
            break;
        };
        path = format!("{first_page}&after={next}");
    }
    assert_eq!(seen.len(), KEYS);
    assert!(seen.iter().all(|key| key.starts_with("a:")));

    // No key appears twice.
    seen.sort();
    seen.dedup();
    assert_eq!(seen.len(), KEYS);

    let default_page = server.json("/locks.json");
    assert_eq!(rows(&default_page["locks"]).len(), DEFAULT_LIMIT);
}

/// Keys that attempt injection or are not valid UTF-8.
fn hostile_keys() -> Vec<Vec<u8>> {
    // Every byte alone, and all of them together.
    let mut keys: Vec<Vec<u8>> = (0..=u8::MAX).map(|byte| vec![byte]).collect();
    keys.push((0..=u8::MAX).collect());

    keys.extend([
        // The syntax of HTML, SQL, the page's template and a URL.
        b"</script><script>alert(1)</script>".to_vec(),
        b"\"><img src=x onerror=alert(1)>".to_vec(),
        b"'; DROP TABLE locks; --".to_vec(),
        b"{{nonce}}".to_vec(),
        b"?key=a&key_hex=61#%2e%2e/..".to_vec(),
        // Characters that change the text direction, end a line or are invisible.
        "\u{202e}gnp.exe\u{2066}".as_bytes().to_vec(),
        "a\u{0}b\r\nX-Header: y".as_bytes().to_vec(),
        "\u{feff}\u{2028}\u{2029}".as_bytes().to_vec(),
        // Long keys. Only the last length matters: it is the maximum.
        "🔒".repeat(63).as_bytes().to_vec(),
        vec![b'x'; 255],
        vec![0xff; KEY_BYTES],
    ]);
    keys
}

/// Decodes a row's key, which is in `key` if it is valid UTF-8, and in `key_hex` otherwise.
fn bytes_of(row: &Value) -> Vec<u8> {
    match (row["key"].as_str(), row["key_hex"].as_str()) {
        (Some(text), None) => text.as_bytes().to_vec(),
        (None, Some(hex)) => (0..hex.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hex digits"))
            .collect(),
        _ => panic!("expected either key or key_hex: {row}"),
    }
}

#[test]
fn binary_keys_round_trip() {
    let server = AdminServer::single();
    let mut client = server.client();
    let hello = client.request("H 1 name=</script>\"'<b>%0A");
    assert!(hello.starts_with("H 1 "));

    let mut tokens = BTreeMap::new();
    for key in hostile_keys() {
        let token = hold(&mut client, &key);
        tokens.insert(key, token);
    }

    // The list shows every key with its token, and the client's name unchanged.
    let page = server.json(&format!("/locks.json?limit={MAX_LIMIT}"));
    let mut listed = BTreeMap::new();
    for row in rows(&page["locks"]) {
        assert_eq!(row["name"], "</script>\"'<b>\n");
        let token = row["token"].as_str().expect("a token");
        let duplicate = listed.insert(bytes_of(row), token.to_owned());
        assert_eq!(duplicate, None, "{row}");
    }
    assert_eq!(listed, tokens);

    // Each key gets one waiter, whose wait of 0 has no time limit.
    let mut waiter = server.client();
    for key in tokens.keys() {
        send_acquire(&mut waiter, key, "30 0");
    }
    eventually("all requests are queued", || {
        server.json("/status.json")["waiting"] == tokens.len()
    });

    // Both encodings of a key work as a key and as a prefix.
    for key in tokens.keys() {
        let hex: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
        let percent: String = key.iter().map(|byte| format!("%{byte:02X}")).collect();

        for query in [format!("key_hex={hex}"), format!("key={percent}")] {
            let queue = server.json(&format!("/waiters.json?{query}"));
            assert_eq!(bytes_of(&queue), *key, "{query}");
            assert_eq!(queue["count"], 1, "{query}");
        }

        for query in [format!("prefix_hex={hex}"), format!("prefix={percent}")] {
            let page = server.json(&format!("/locks.json?{query}&limit={MAX_LIMIT}"));
            let found: Vec<Vec<u8>> = rows(&page["locks"]).iter().map(bytes_of).collect();
            assert!(found.contains(key), "{query}");
            assert!(found.iter().all(|other| other.starts_with(key)), "{query}");
        }
    }
}

/// Returns a lock's row without the fields that change from one request to the next.
fn without_times(row: &Value) -> Value {
    let mut fields = row.as_object().expect("a row").clone();
    fields.remove("age");
    fields.remove("remaining");
    Value::Object(fields)
}

#[test]
fn semaphore_appears_in_lists_and_metrics() {
    /// The exact number does not matter.
    const PERMITS: usize = 70;

    let server = AdminServer::single();
    let mut client = server.client();

    // The holders take all permits. Then one request waits, and one observes the key.
    for number in 1..=PERMITS {
        client.request(&format!("A k 600 - limit={PERMITS} value=v%20{number}"));
    }
    client.send_line(&format!("A k 600 0 limit={PERMITS}"));
    client.send_line("O k - #1");
    client.expect_no_reply();

    // The lists of locks and of waiters show the mode.
    let lock = &server.json("/locks.json")["locks"][0];
    assert_eq!(lock["mode"], "permit");
    assert_eq!(lock["limit"], PERMITS);
    assert_eq!(lock["holder_count"], PERMITS);
    let queue = server.json("/waiters.json?key=k");
    assert_eq!(queue["waiters"][0]["mode"], "permit");

    // `fairlock locks` prints the same fields.
    let output = outcome(fairlock(["locks", "--json", "--servers", &server.address]));
    let list: Value = serde_json::from_str(&output.out).expect("JSON");
    let printed = &list["locks"][0];
    for row in [printed, lock] {
        assert!(row["age"].is_f64() && row["remaining"].is_f64(), "{row}");
    }
    assert_eq!(without_times(printed), without_times(lock));

    // The first page of holders ends one short, so the second one has only the last holder.
    let limit = PERMITS - 1;
    let first = server.json(&format!("/holders.json?key=k&limit={limit}"));
    assert_eq!(first["count"], PERMITS);
    assert_eq!(first["holders"][limit - 1]["value"], format!("v {limit}"));

    let next = first["next"].as_str().expect("a token");
    let second = server.json(&format!("/holders.json?key=k&after={next}"));
    assert_eq!(second["holders"][0]["value"], format!("v {PERMITS}"));
    assert_eq!(second["next"], Value::Null);

    // The metrics count the holders and the observer.
    let scrape = server.scrape();
    let holders = scrape.value("fairlock_holders{mode=\"permit\"}");
    assert_eq!(holders, PERMITS as f64);
    assert_eq!(scrape.value("fairlock_observers"), 1.0);
}
