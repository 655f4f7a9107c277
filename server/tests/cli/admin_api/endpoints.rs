//! The JSON endpoints that list locks, holders and waiters.

use super::{AdminServer, HOLD_SECONDS, hold, send_acquire};
use fairlock_test_support::{eventually, fairlock, outcome};
use serde_json::{Value, json};

#[test]
fn contended_keys_oldest_locks_and_waiters_are_listed() {
    let server = AdminServer::single();
    let mut holder = server.client();
    holder.request("H 1 name=holder%20one");
    let tokens: Vec<String> = [&b"old"[..], b"middle", b"young"]
        .iter()
        .map(|key| hold(&mut holder, key))
        .collect();

    let mut waiter = server.client();
    for key in ["middle", "young", "middle"] {
        waiter.send_line(&format!("A {key} 30 60"));
    }

    let keys = |list: &Value| -> Vec<String> {
        list.as_array()
            .expect("a list")
            .iter()
            .map(|row| row["key"].as_str().expect("text").to_owned())
            .collect()
    };
    let mut status = Value::Null;
    eventually("both lists are right", || {
        status = server.json("/status.json");
        keys(&status["contended_keys"]) == ["middle", "young"]
            && keys(&status["oldest_locks"]) == ["old", "middle", "young"]
    });

    // The lists cover all keys.
    assert_eq!(status["scan_complete"], true);

    // The contended keys are the second and third of the oldest locks.
    for (index, waiters) in [2, 1].into_iter().enumerate() {
        let queue = &status["contended_keys"][index];
        assert_eq!(queue["waiters"], waiters);
        assert_eq!(
            queue["holder_age"],
            status["oldest_locks"][index + 1]["age"]
        );
    }

    let oldest = &status["oldest_locks"][0];
    assert_eq!(
        (&oldest["token"], &oldest["name"]),
        (&json!(tokens[0]), &json!("holder one"))
    );
    assert!(oldest["age"].as_f64().is_some_and(|age| age > 0.0));
    // Only a small part of the lease can have passed.
    let remaining = oldest["remaining"].as_f64().expect("seconds");
    assert!(remaining > HOLD_SECONDS - 100.0 && remaining <= HOLD_SECONDS);

    // The waiters of one key are listed in order, and `count` ignores `limit`.
    let queue = server.json("/waiters.json?key=middle");
    assert_eq!(
        (&queue["key"], &queue["count"]),
        (&json!("middle"), &json!(2))
    );
    let rows = queue["waiters"].as_array().expect("rows");
    assert_eq!(
        rows.iter().map(|row| &row["position"]).collect::<Vec<_>>(),
        [&json!(1), &json!(2)]
    );
    let waited = |row: &Value| row["waited"].as_f64().expect("seconds");
    assert!(waited(&rows[0]) >= waited(&rows[1]));

    let first = server.json("/waiters.json?key=middle&limit=1");
    assert_eq!(
        (&first["count"], first["waiters"].as_array().map(Vec::len)),
        (&json!(2), Some(1))
    );
    assert_eq!(
        server.json("/waiters.json?key=nobody")["waiters"],
        json!([])
    );

    // The metrics summarize the same lists.
    let scrape = server.scrape();
    assert_eq!(scrape.value("fairlock_longest_queue_requests"), 2.0);
    let oldest = scrape.value("fairlock_oldest_hold_seconds");
    assert!(oldest > 0.0 && oldest < HOLD_SECONDS, "{oldest}");
    eventually("a wait is reported", || {
        server.scrape().value("fairlock_oldest_wait_seconds") > 0.0
    });

    // A released lock leaves the list.
    holder.request(&format!("R old {}", tokens[0]));
    eventually("the lock is no longer listed", || {
        keys(&server.json("/status.json")["oldest_locks"])[0] != "old"
    });
}

#[test]
fn pagination_lists_each_key_once() {
    /// The keys with each of the two prefixes, which fill two and a half pages.
    const KEYS: usize = 250;

    let server = AdminServer::single();
    let mut client = server.client();
    for number in 0..KEYS {
        hold(&mut client, format!("a:{number}").as_bytes());
        hold(&mut client, format!("b:{number}").as_bytes());
    }

    let mut seen: Vec<String> = Vec::new();
    let mut path = "/locks.json?prefix=a:&limit=100".to_owned();
    loop {
        let page = server.json(&path);
        let rows = page["locks"].as_array().expect("rows");
        assert!(rows.len() <= 100);
        seen.extend(
            rows.iter()
                .map(|row| row["key"].as_str().expect("text").to_owned()),
        );
        let Some(next) = page["next"]["key"].as_str() else {
            break;
        };
        path = format!("/locks.json?prefix=a:&limit=100&after={next}");
    }

    assert_eq!(seen.len(), KEYS);

    // No key appears twice.
    seen.sort();
    seen.dedup();
    assert_eq!(seen.len(), KEYS);
    assert!(seen.iter().all(|key| key.starts_with("a:")));

    assert_eq!(
        server.json("/locks.json")["locks"].as_array().map(Vec::len),
        Some(100),
        "default page size"
    );
}

/// Keys that attempt injection or are not valid UTF-8.
fn hostile_keys() -> Vec<Vec<u8>> {
    let mut keys: Vec<Vec<u8>> = (0..=255).map(|byte| vec![byte]).collect();
    keys.push((0..=255).collect());
    keys.extend([
        b"</script><script>alert(1)</script>".to_vec(),
        b"\"><img src=x onerror=alert(1)>".to_vec(),
        b"'; DROP TABLE locks; --".to_vec(),
        b"{{nonce}}".to_vec(),
        "\u{202e}gnp.exe\u{2066}".as_bytes().to_vec(),
        "a\u{0}b\r\nX-Header: y".as_bytes().to_vec(),
        "\u{feff}\u{2028}\u{2029}".as_bytes().to_vec(),
        "🔒".repeat(63).as_bytes().to_vec(),
        vec![b'x'; 255],
        vec![0xff; 512],
        b"?key=a&key_hex=61#%2e%2e/..".to_vec(),
    ]);
    keys
}

/// Decodes a row's key.
fn bytes_of(row: &Value) -> Vec<u8> {
    match (row["key"].as_str(), row["key_hex"].as_str()) {
        (Some(text), None) => text.as_bytes().to_vec(),
        (None, Some(hex)) => (0..hex.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hex digits"))
            .collect(),
        both => panic!("{both:?}"),
    }
}

#[test]
fn binary_keys_round_trip() {
    let server = AdminServer::single();
    let mut client = server.client();
    let hello = client.request("H 1 name=</script>\"'<b>%0A");
    assert!(hello.starts_with("H 1 "));

    // The list shows every key with its token, and the client's name unchanged.
    let mut tokens: Vec<(Vec<u8>, String)> = hostile_keys()
        .into_iter()
        .map(|key| (key.clone(), hold(&mut client, &key)))
        .collect();

    let page = server.json("/locks.json?limit=1000");
    let rows = page["locks"].as_array().expect("rows");
    let mut listed: Vec<(Vec<u8>, String)> = rows
        .iter()
        .map(|row| {
            (
                bytes_of(row),
                row["token"].as_str().expect("text").to_owned(),
            )
        })
        .collect();
    tokens.sort();
    listed.sort();
    assert_eq!(listed, tokens);
    assert!(rows.iter().all(|row| row["name"] == "</script>\"'<b>\n"));

    let mut waiter = server.client();
    for (key, _) in &tokens {
        send_acquire(&mut waiter, key, "30 0");
    }
    eventually("all requests are queued", || {
        server.json("/status.json")["waiting"] == tokens.len()
    });

    // Both spellings of a key work as a key and as a prefix.
    for (key, _) in &tokens {
        let hex: String = key.iter().map(|byte| format!("{byte:02x}")).collect();
        let percent: String = key.iter().map(|byte| format!("%{byte:02X}")).collect();
        for query in [format!("key_hex={hex}"), format!("key={percent}")] {
            let queue = server.json(&format!("/waiters.json?{query}"));
            assert_eq!(
                (bytes_of(&queue), &queue["count"]),
                (key.clone(), &json!(1)),
                "{query}"
            );

            let found = server.json(&format!(
                "/locks.json?{}&limit=1000",
                query.replacen("key", "prefix", 1)
            ));
            let found = found["locks"].as_array().expect("rows");
            assert!(found.iter().any(|row| bytes_of(row) == *key), "{query}");
            assert!(
                found.iter().all(|row| bytes_of(row).starts_with(key)),
                "{query}"
            );
        }
    }
}

#[test]
fn semaphore_appears_in_lists_and_metrics() {
    let server = AdminServer::single();
    let mut client = server.client();

    // 70 holders fill the semaphore. Then one request waits, and one observes the key.
    for number in 0..70 {
        client.request(&format!("A k 600 - limit=70 value=v%20{number}"));
    }
    client.send_line("A k 600 0 limit=70");
    client.send_line("O k - #1");
    client.expect_no_reply();

    let lock = &server.json("/locks.json")["locks"][0];
    assert_eq!(
        json!([lock["mode"], lock["limit"], lock["holder_count"]]),
        json!(["permit", 70, 70])
    );
    assert_eq!(
        server.json("/waiters.json?key=k")["waiters"][0]["mode"],
        "permit"
    );

    let printed = |command: &[&str]| -> Value {
        let mut command = fairlock(command);
        command.args(["--json", "--servers", &server.address]);
        serde_json::from_str(&outcome(command).out).expect("JSON")
    };
    let without_times = |row: &Value| {
        let mut row = row.as_object().expect("a row").clone();
        for time in ["age", "remaining"] {
            assert!(row.remove(time).is_some_and(|time| time.is_f64()));
        }
        row
    };

    assert_eq!(
        without_times(&printed(&["locks"])["locks"][0]),
        without_times(lock),
        "the command prints the same fields"
    );

    // The first page ends one holder short.
    let page = server.json("/holders.json?key=k&limit=69");
    assert_eq!(page["count"], 70);
    assert_eq!(page["holders"][68]["value"], "v 68");
    let next = page["next"].as_str().expect("a token");
    let page = server.json(&format!("/holders.json?key=k&after={next}"));
    assert_eq!(page["holders"][0]["value"], "v 69");
    assert_eq!(page["next"], Value::Null);

    let scrape = server.scrape();
    assert_eq!(scrape.value("fairlock_holders{mode=\"permit\"}"), 70.0);
    assert_eq!(scrape.value("fairlock_observers"), 1.0);
}
