//! The requests that a user may send, and the keys that it may see.
//!
//! | Permission                 | Opcodes                                                |
//! |----------------------------|--------------------------------------------------------|
//! | `lock`                     | `A` acquire, `R` release, `K` renew, `D` attach        |
//! | `release_others`           | `R`, `K` and `D`, also for the grants of other users   |
//! | `inspect`                  | `I` inspect, `W` waiters, `B` holders, `O` observe     |
//! | `list`                     | `L` list, with any prefix, because rows are filtered   |
//! | All of these, on every key | `G` members                                            |
//! | None                       | `C` cancel, `P` ping, `S` status                       |

use super::{UsersFile, hello, user};
use fairlock::Server;
use fairlock_test_support::{RawClient, token};

/// Sends every kind of request for the free `key` as the user `name`. Only the `allowed` opcodes
/// and those that need no permission may pass.
fn assert_permissions(server: &Server, name: &str, key: &str, allowed: &str) {
    const NEED_NO_PERMISSION: &str = "CPS";

    let mut client = hello(server, name, '1');
    // The numbers are arbitrary. No grant has the token 5, so a permitted use of it gets `stale`.
    for line in [
        format!("A {key} 30 -"),
        format!("A {key} 600.5 0.001 #1"),
        format!("R {key} 5"),
        format!("K {key} 5 30"),
        format!("D {key} 5 30"),
        format!("C {key} #7"),
        format!("I {key}"),
        format!("W {key} 1"),
        format!("B {key} 1"),
        format!("O {key} #8"),
        format!("L {key} 5"),
        "G list".to_owned(),
        "P".to_owned(),
        "S".to_owned(),
    ] {
        let opcode = &line[..1];
        let reply = client.request(&line);
        let context = format!("{name}: {line}: {reply}");

        if !allowed.contains(opcode) && !NEED_NO_PERMISSION.contains(opcode) {
            // The error repeats the key and the tag of the request, if it has them.
            let subject = if opcode == "G" { "-" } else { key };
            let tag = line.find(" #").map_or("", |start| &line[start..]);
            let denial = format!("E {opcode} {subject} denied{tag} ");
            assert!(reply.starts_with(&denial), "{context}");
        } else if opcode == "G" {
            // The request is authorized, but only a Raft cluster has members.
            assert!(reply.starts_with("E G - member "), "{context}");
        } else if opcode == "A" {
            // Free the key for the next request.
            let release = format!("R {key} {}", token(&reply));
            assert_eq!(client.request(&release), format!("R {key} ok"));
        } else {
            assert!(!reply.starts_with('E'), "{context}");
        }
    }
}

#[test]
fn requests_need_their_permission_and_a_permitted_key() {
    let all = &["lock", "inspect", "list", "release_others"];
    let text = user("lock", &["ci:"], &["lock"])
        + &user("inspect", &["ci:"], &["inspect"])
        + &user("list", &["ci:"], &["list"])
        + &user("operator", &["ci:"], &["release_others"])
        + &user("nothing", &["ci:"], &[])
        + &user("no-key", &[], all)
        + &user("all", &["ci:"], all)
        + &user("root", &[""], all);
    let file = UsersFile::new("permissions", &text);
    let server = file.server(Some("plain"));

    // The opcodes that each user may send for a key inside and outside its prefix.
    let every_opcode = "ARKDIWBOLG";
    for (name, inside_prefix, outside_prefix) in [
        ("lock", "ARKD", ""),
        ("inspect", "IWBO", ""),
        ("list", "L", "L"),
        ("operator", "RKD", ""),
        ("nothing", "", ""),
        ("no-key", "L", "L"),
        ("all", "ARKDIWBOL", "L"),
        ("root", every_opcode, every_opcode),
    ] {
        assert_permissions(&server, name, "ci:1", inside_prefix);
        // The key `c i:1` differs from the permitted one only by an escaped space.
        assert_permissions(&server, name, "c%20i:1", outside_prefix);
    }

    // The shared secret needs no entry in the file, and is not limited to the prefix.
    let mut client = RawClient::connect(server.address());
    client.request("H 1 auth=plain");
    assert!(client.request("A anything 30 -").starts_with("A anything "));
}

#[test]
fn grants_belong_to_users() {
    let text = user("a", &["k"], &["lock"])
        + &user("b", &["k"], &["lock"])
        + &user("operator", &["k"], &["release_others"]);
    let file = UsersFile::new("others", &text);
    let server = file.server(None);
    let mut holder = hello(&server, "a", '1');
    let token = holder.acquire("A k 30 - #1");

    // Another user can neither release nor renew the grant, although it knows the token.
    let mut other = hello(&server, "b", '2');
    let release = format!("R k {token}");
    let renew = format!("K k {token} 60");
    for line in [&release, &renew] {
        let opcode = &line[..1];
        let reply = other.request(line);
        assert!(
            reply.starts_with(&format!("E {opcode} k denied ")),
            "{reply}"
        );
    }

    // Another client of the same user can, and the holder is notified. Once the grant has ended,
    // its token is merely stale for everyone.
    let mut same_user = hello(&server, "a", '3');
    assert_eq!(same_user.request(&renew), "K k ok");
    assert_eq!(same_user.request(&release), "R k ok");
    assert_eq!(holder.read_line(), format!("! ended k {token}"));
    assert_eq!(other.request(&release), "R k stale");

    // `release_others` covers every grant, but does not allow an acquire.
    let token = holder.acquire("A k 30 - #2");
    let mut operator = hello(&server, "operator", '4');
    assert_eq!(operator.request(&format!("K k {token} 60")), "K k ok");
    assert_eq!(operator.request(&format!("R k {token}")), "R k ok");
    assert!(operator.request("A k 30 -").starts_with("E A k denied "));

    // Ownership does not depend on a client ID.
    let mut anonymous = RawClient::connect(server.address());
    anonymous.request("H 1 auth=a:of-a");
    let token = anonymous.acquire("A k 30 -");
    let mut another = RawClient::connect(server.address());
    another.request("H 1 auth=a:of-a");
    assert_eq!(another.request(&format!("R k {token}")), "R k ok");
}

/// Returns the keys that a listing of `prefix` shows, in sorted order.
fn list(client: &mut RawClient, prefix: &str) -> Vec<String> {
    // The limit is above the number of keys in the test.
    let mut line = client.request(&format!("L {prefix} 100"));
    let mut keys = Vec::new();
    while let Some(row) = line.strip_prefix("l ") {
        let key = row.split(' ').next().unwrap_or_default();
        keys.push(key.to_owned());
        line = client.read_line();
    }

    // The final count must not reveal the hidden keys either.
    assert_eq!(line, format!("L {prefix} {}", keys.len()));
    keys.sort();
    keys
}

#[test]
fn list_is_filtered_by_key_prefixes() {
    let text = user("some", &["a:", "b:"], &["list"])
        + &user("none", &[], &["list"])
        + &user("root", &[""], &["lock"]);
    let file = UsersFile::new("list", &text);
    let server = file.server(None);

    // The last three keys are outside the prefixes, although two of them start with `a`.
    let mut root = hello(&server, "root", '1');
    for key in ["a:1", "a:2", "b:1", "c:1", "a%20:", "a"] {
        root.acquire(&format!("A {key} 30 -"));
    }

    // The prefix `-` requests all keys.
    for (name, prefix, keys) in [
        ("some", "-", &["a:1", "a:2", "b:1"][..]),
        ("some", "a", &["a:1", "a:2"]),
        ("some", "c", &[]),
        ("none", "-", &[]),
    ] {
        let mut reader = hello(&server, name, '2');
        assert_eq!(list(&mut reader, prefix), keys, "{name} {prefix}");
    }
}
