//! The users file: permissions, reloading and warnings, tested through the binary.

use crate::exit;
use crate::hash_secret::hash;
use crate::security_guide::code_blocks;
use crate::support::{Server, closed_pipe};
use fairlock::__internal::Block;
use fairlock::{Client, Error, ErrorCode, ErrorKind};
use fairlock_test_support::{Outcome, Process, TempDir, eventually, fairlock, outcome};
use rustix::process::Signal;
use std::time::Duration;

/// The key prefixes of a user without a restriction on keys.
const ALL_KEYS: &[&str] = &[""];

/// The row limit of a listing, which is more than any test here needs.
const ROW_LIMIT: u32 = 10;

/// Returns an entry of a users file. The user's login is `name:password`.
fn user(name: &str, password: &str, prefixes: &[&str], permissions: &[&str]) -> String {
    let secret = format!("secret = \"{password}\"");
    user_with_secret_line(name, &secret, prefixes, permissions)
}

/// Like [`user`], but the entry has only the hash of the password.
fn hashed_user(name: &str, password: &str, prefixes: &[&str], permissions: &[&str]) -> String {
    let hashed = hash(&format!("{password}\n"));
    assert_eq!(hashed.code, 0, "{hashed:?}");
    user_with_secret_line(name, hashed.out.trim(), prefixes, permissions)
}

fn user_with_secret_line(
    name: &str,
    secret: &str,
    prefixes: &[&str],
    permissions: &[&str],
) -> String {
    // The debug format of these slices is valid TOML.
    format!(
        "[[user]]\nname = \"{name}\"\n{secret}\n\
         key_prefixes = {prefixes:?}\npermissions = {permissions:?}\n"
    )
}

/// Runs a client command with the given credentials.
fn as_user(server: &Server, secret: &str, arguments: &[&str]) -> Outcome {
    let mut command = server.fairlock(arguments);
    command.env("FAIRLOCK_SECRET", secret);
    outcome(command)
}

#[test]
fn locks_are_listed_and_released_by_user() {
    const KEY_COLUMN: usize = 0;
    const USER_COLUMN: usize = 6;

    let dir = TempDir::new("users-bulk");
    let entry = |name| user(name, name, ALL_KEYS, &["lock"]);
    let file = dir.write("users.toml", &(entry("a") + &entry("b")));
    let server = Server::start_with(&["--users-file", &file], &[("FAIRLOCK_SECRET", "root")]);

    let run = |secret, line: &str| {
        let arguments: Vec<_> = line.split(' ').collect();
        let outcome = as_user(&server, secret, &arguments);
        assert_eq!(outcome.code, 0, "{line}: {outcome:?}");
        outcome.out
    };
    // Returns the key and the user of each row.
    let table = |line| -> Vec<String> {
        let out = run("root", line);
        let rows = out.lines().skip(1).map(|row| {
            let cells: Vec<_> = row.split_whitespace().collect();
            format!("{} {}", cells[KEY_COLUMN], cells[USER_COLUMN])
        });
        rows.collect()
    };

    // Each user holds a key alone, and they share a third. A login is `name:password`.
    run("a:a", "acquire --lease 1h --min-hold 1h x:job");
    run("a:a", "acquire --lease 1h --shared x:doc");
    run("b:b", "acquire --lease 1h --shared x:doc");
    run("b:b", "acquire --lease 1h y:job");

    // User `a` waits for the key of `b`. The queries name the user of each waiter and holder.
    let mut waiter = server.fairlock(["acquire", "y:job"]);
    waiter.env("FAIRLOCK_SECRET", "a:a");
    let _waiter = Process::start(waiter);
    eventually("the request is queued", || {
        table("locks --waiting") == ["y:job b"]
    });
    let waiters = run("root", "waiters --json y:job");
    assert!(waiters.contains(r#""user":"a""#), "{waiters}");
    let holder = run("root", "inspect y:job");
    assert!(holder.contains("user     b\n"), "{holder}");

    // The row of a shared key describes its oldest holder.
    assert_eq!(table("locks"), ["x:doc a", "x:job a", "y:job b"]);
    assert_eq!(table("locks --user a"), ["x:doc a", "x:job a"]);

    // Without `--yes`, the command only lists the locks that it would release.
    assert_eq!(
        table("release --force --prefix x:"),
        ["x:doc a", "x:doc b", "x:job a"]
    );

    // A release by user spares the other holder of the shared key.
    assert_eq!(
        run("root", "release --force --user a --yes"),
        "released 2 of 2 locks\n"
    );
    assert_eq!(table("locks"), ["x:doc b", "y:job b"]);

    // With a prefix too, a lock must match both.
    assert_eq!(
        run("root", "release --force --user b --prefix x: --yes"),
        "released 1 of 1 locks\n"
    );
    assert_eq!(table("locks"), ["y:job b"]);

    // A release that matches no lock fails.
    let nothing = as_user(&server, "root", &["release", "--force", "--user", "a"]);
    assert_eq!(nothing.code, exit::LOST, "{nothing:?}");
}

#[test]
fn broken_pipe_does_not_hide_a_denied_bulk_release() {
    let dir = TempDir::new("users-bulk");
    let entry = user("a", "a", ALL_KEYS, &["list"]);
    let file = dir.write("users.toml", &entry);
    let server = Server::start_with(&["--users-file", &file], &[("FAIRLOCK_SECRET", "root")]);
    let acquired = as_user(&server, "root", &["acquire", "--lease", "1h", "x:job"]);
    assert_eq!(acquired.code, 0, "{acquired:?}");

    let release = |secret| {
        let mut command = server.fairlock(["release", "--force", "--prefix", "x:", "--yes"]);
        command.env("FAIRLOCK_SECRET", secret);
        command.stdout(closed_pipe());
        outcome(command)
    };

    let denied = release("a:a");
    assert_eq!(denied.code, exit::REFUSED, "{denied:?}");
    assert!(
        denied.err.contains("no permission to release"),
        "{denied:?}"
    );

    let allowed = release("root");
    assert_eq!((allowed.code, allowed.err.as_str()), (0, ""));
}

#[test]
fn documented_users_file_works() {
    let dir = TempDir::new("users-guide");
    let file = dir.write(
        "users.toml",
        code_blocks("Users and permissions", "toml")[0],
    );
    let server = Server::start_with(&["--users-file", &file], &[]);

    let billing = "billing:open sesame";
    let on_call = "on-call:correct horse battery staple";
    for (secret, arguments, code) in [
        (billing, &["run", "order:42", "--", "true"][..], 0),
        (billing, &["run", "report", "--", "true"], exit::REFUSED),
        (billing, &["inspect", "order:42"], 0),
        (billing, &["locks"], exit::REFUSED),
        (billing, &["status"], 0),
        (on_call, &["locks"], 0),
        (on_call, &["waiters", "order:42"], 0),
        (billing, &["waiters", "order:42"], 0),
        (billing, &["waiters", "report"], exit::REFUSED),
        (billing, &["inspect", "report"], exit::REFUSED),
        (on_call, &["run", "order:42", "--", "true"], exit::REFUSED),
    ] {
        let outcome = as_user(&server, secret, arguments);
        assert_eq!(outcome.code, code, "{secret} {arguments:?}: {outcome:?}");

        // The login is right, so a refusal must be about a permission.
        let is_denied = outcome.err.contains("denied: no permission to");
        assert_eq!(is_denied, code == exit::REFUSED, "{outcome:?}");
    }

    // A wrong password, and a password without its user. The first is hashed every time, which may
    // take longer than the 1 s that `status` allows for a handshake.
    for (secret, arguments) in [
        ("billing:open", &["inspect", "order:42"][..]),
        ("open sesame", &["status"]),
    ] {
        let outcome = as_user(&server, secret, arguments);
        assert_eq!(outcome.code, exit::REFUSED, "{secret}: {outcome:?}");
    }

    // A token can be renewed by its user, and released by a user with the permission.
    let acquired = as_user(&server, billing, &["acquire", "order:42"]);
    let token = acquired.out.trim();
    let other = as_user(&server, billing, &["renew", "order:42", token]);
    assert_eq!(other.code, 0, "another client of the same user: {other:?}");
    let released = as_user(&server, on_call, &["release", "order:42", token]);
    assert_eq!(released.code, 0, "{released:?}");

    assert_eq!(
        server.run(&["status"]).code,
        exit::REFUSED,
        "without a secret"
    );

    // The log names both the holder and the user that released the lock.
    let line = server.process().wait_for_stderr("lock released by force");
    assert!(
        line.contains(" user=\"billing\"") && line.contains(" by_user=\"on-call\""),
        "{line}"
    );
}

#[test]
fn users_file_allows_public_listener() {
    let dir = TempDir::new("users-beyond");
    let file = dir.write("users.toml", &user("a", "x", ALL_KEYS, &[]));
    let public = ["--listen", "0.0.0.0:0", "--ephemeral"];
    assert_eq!(outcome(fairlock(public)).code, exit::USAGE);

    let mut command = fairlock(public);
    command.args(["--users-file", &file]);
    let mut server = Process::start(command);
    assert!(server.line().starts_with("listening on 0.0.0.0:"));
}

#[test]
fn sighup_reloads_users() {
    let dir = TempDir::new("users-hup");
    let permissions = &["lock", "inspect"];
    let file = dir.write("users.toml", &user("a", "x", ALL_KEYS, permissions));
    let server = Server::start_with(&["--users-file", &file], &[]);
    assert_eq!(as_user(&server, "a:x", &["inspect", "k"]).code, 0);

    // The password changes from `x` to `y`, which is stored as a hash.
    dir.write("users.toml", &hashed_user("a", "y", ALL_KEYS, permissions));
    server.signal(Signal::HUP);
    eventually("the new secret is accepted", || {
        as_user(&server, "a:y", &["inspect", "k"]).code == 0
    });
    assert_eq!(
        as_user(&server, "a:x", &["inspect", "k"]).code,
        exit::REFUSED
    );

    // An invalid file is reported.
    dir.write("users.toml", "\n[[user]]\nnam = \"a\"\n");
    server.signal(Signal::HUP);
    let address = server.address.clone();
    let mut process = server.process();
    process.wait_for_stderr("reloaded file setting=users_file");
    let line = process.wait_for_stderr("reload failed");
    assert!(
        line.contains(&format!("users file {file}, line 3: unknown field `nam`")),
        "{line}"
    );

    // The periodic check would have found these changes too, but only SIGHUP makes the server log
    // a file whose status is unchanged.
    process.signal(Signal::HUP);
    process.wait_for_stderr("reload failed");

    // The last valid password still works.
    let mut inspect = fairlock(["inspect", "k"]);
    inspect
        .env("FAIRLOCK_SERVERS", address)
        .env("FAIRLOCK_SECRET", "a:y");
    assert_eq!(outcome(inspect).code, 0);
}

/// The shared secret is unrestricted, so such a user would have every permission.
#[test]
fn reload_refuses_user_whose_login_is_the_shared_secret() {
    let dir = TempDir::new("users-shared");
    let file = dir.write("users.toml", &user("a", "x", ALL_KEYS, &[]));
    let server = Server::start_with(&["--users-file", &file], &[("FAIRLOCK_SECRET", "b:y")]);

    dir.write("users.toml", &hashed_user("b", "y", &["b"], &[]));
    server.signal(Signal::HUP);
    // If the hash is slow, the server first reports a timeout.
    let line = server
        .process()
        .wait_for_stderr("must differ from the `secret`");
    assert!(line.contains("reload failed"), "{line}");
}

/// Connects a library client with the given credentials.
fn client(server: &Server, secret: &str) -> Client {
    let client = Client::builder().servers(&server.address).secret(secret);
    let client = client.build().expect("options");
    client.connected().block().expect("authenticate");
    client
}

fn assert_denied<T: std::fmt::Debug>(what: &str, result: Result<T, Error>) {
    let error = result.expect_err(what);
    let denied = ErrorKind::Refused {
        code: ErrorCode::Denied,
    };
    assert_eq!(error.kind(), &denied, "{what}: {error}");
}

#[test]
fn queries_require_permission() {
    let dir = TempDir::new("users-look");
    let text = user("locker", "x", ALL_KEYS, &["lock"])
        + &user("inspector", "y", &["a:"], &["inspect"])
        + &user("lister", "z", &["a:"], &["list"]);
    let file = dir.write("users.toml", &text);
    let server = Server::start_with(&["--users-file", &file], &[]);
    let locker = client(&server, "locker:x");
    let lock = locker.acquire("a:k").block().expect("permitted");
    let inspector = client(&server, "inspector:y");
    let lister = client(&server, "lister:z");

    // The inspector has the permission but not the prefix. The others lack the permission.
    for (name, client, key) in [
        ("locker", &locker, "a:k"),
        ("inspector", &inspector, "b:k"),
        ("lister", &lister, "a:k"),
    ] {
        assert_denied(name, client.inspect(key).block());
        assert_denied(name, client.waiters(key, ROW_LIMIT).block());
    }

    // Listing and acquiring each need their own permission.
    for client in [&locker, &inspector] {
        assert_denied("locks", client.locks("", None, ROW_LIMIT).block());
    }
    assert_denied(
        "acquire",
        inspector.acquire("a:k").block().map(|lock| lock.token()),
    );

    // Each user can do what it is permitted to.
    let queue = inspector
        .waiters("a:k", ROW_LIMIT)
        .block()
        .expect("permitted");
    assert_eq!(queue.count, 0);
    assert!(inspector.inspect("a:k").block().is_ok());
    let page = lister
        .locks("", None, ROW_LIMIT)
        .block()
        .expect("permitted");
    assert_eq!(page.locks.len(), 1);
    assert!(lock.release().block().expect("release"));
}

#[test]
fn reload_cancels_only_denied_waiters() {
    let dir = TempDir::new("users-rights");
    let root = user("root", "x", ALL_KEYS, &["lock", "inspect"]);
    let users = |prefixes: &[&str]| user("a", "y", prefixes, &["lock"]) + &root;
    let file = dir.write("users.toml", &users(&["old:", "both:"]));
    let server = Server::start_with(&["--users-file", &file], &[]);

    // User `a` holds one key, and waits for two that root holds.
    let root_client = client(&server, "root:x");
    let _old = root_client.acquire("old:k").block().expect("permitted");
    let both = root_client.acquire("both:k").block().expect("permitted");

    let a_client = client(&server, "a:y");
    let kept = a_client
        .acquire("both:kept")
        .lease(Duration::from_secs(600))
        .keep_alive()
        .block()
        .expect("permitted");

    let [revoked, allowed] = ["old:k", "both:k"].map(|key| {
        let client = a_client.clone();
        std::thread::spawn(move || client.acquire(key).block())
    });
    for key in ["old:k", "both:k"] {
        eventually("the request is queued", || {
            let queue = root_client.waiters(key, ROW_LIMIT).block();
            queue.expect("permitted").count == 1
        });
    }

    // The reload replaces the prefix `old:` by `new:`.
    dir.write("users.toml", &users(&["both:", "new:"]));
    server.signal(Signal::HUP);
    let result = revoked.join().expect("no panic");
    assert_denied("revoked prefix", result.map(|lock| lock.token()));

    // The other request stays queued, and is granted in its turn.
    assert!(!allowed.is_finished());
    assert!(both.release().block().expect("release"));
    let lock = allowed.join().expect("no panic").expect("still queued");
    assert!(lock.release().block().expect("release"));

    // New requests follow the new prefixes, and the held lock is unaffected.
    let lock = a_client.acquire("new:k").block();
    let lock = lock.expect("permitted after reload");
    assert!(lock.release().block().expect("release"));

    assert_denied(
        "revoked prefix",
        a_client.try_acquire("old:other").block().map(|_| ()),
    );
    kept.renew().block().expect("held lock");
    assert!(kept.is_held());

    // The server logs that it has applied the reload to the open connections.
    let mut process = server.process();
    process.wait_for_stderr("connections_updated=");
}

#[test]
fn reload_fails_the_waits_of_revoked_logins() {
    let dir = TempDir::new("users-gone");
    let root = user("root", "x", ALL_KEYS, &["lock", "inspect"]);
    let text = user("a", "y", ALL_KEYS, &["lock"]) + &user("b", "v", ALL_KEYS, &["lock"]) + &root;
    let file = dir.write("users.toml", &text);
    let server = Server::start_with(&["--users-file", &file], &[]);

    // Users `a` and `b` wait for a key that root holds.
    let root_client = client(&server, "root:x");
    let held = root_client.acquire("k").block().expect("permitted");
    let waiting = ["a:y", "b:v"].map(|secret| {
        let client = client(&server, secret);
        std::thread::spawn(move || client.acquire("k").block().map(|lock| lock.token()))
    });
    eventually("both requests are queued", || {
        let queue = root_client
            .waiters("k", ROW_LIMIT)
            .block()
            .expect("permitted");
        queue.count == 2
    });

    // User `a` is removed, and the password of `b` changes.
    dir.write("users.toml", &(user("b", "z", ALL_KEYS, &["lock"]) + &root));
    server.signal(Signal::HUP);
    for waiting in waiting {
        let error = waiting.join().expect("no panic").expect_err("revoked");
        let auth = ErrorKind::Refused {
            code: ErrorCode::Auth,
        };
        assert_eq!(error.kind(), &auth, "{error}");
    }
    assert!(held.release().block().expect("release"));
}

#[test]
fn warns_about_world_readable_secrets() {
    use std::os::unix::fs::PermissionsExt;

    let dir = TempDir::new("users-mode");
    let users = dir.write("users.toml", &user("a", "x", ALL_KEYS, &[]));
    let secret = dir.write("secret", "y\n");
    let config = dir.write("config.toml", "cluster_secret = \"z\"\n");
    fairlock_test_support::certificates::write_all(dir.path());
    let certificate = dir.file("server.pem");
    let key = dir.file("server.key");

    // Starts and stops a server whose secret files have `mode`, and returns its log.
    let log_with_mode = |mode: u32| {
        for file in [&users, &secret, &config, &key] {
            let permissions = std::fs::Permissions::from_mode(mode);
            std::fs::set_permissions(file, permissions).expect("chmod");
        }

        let arguments = ["--users-file", &users, "--secret-file", &secret];
        let env = [
            ("FAIRLOCK_CONFIG", &*config),
            ("FAIRLOCK_TLS_CERT", &certificate),
            ("FAIRLOCK_TLS_KEY", &key),
        ];
        let process = Server::start_with(&arguments, &env).process();
        process.signal(Signal::TERM);
        process.wait().err
    };

    // Each file that everyone can read causes exactly one warning.
    let log = log_with_mode(0o644);
    for file in [&users, &secret, &config, &key] {
        let lines: Vec<&str> = log.lines().filter(|line| line.contains(file)).collect();
        assert!(
            matches!(lines[..], [line] if line.contains("WARN") && line.contains("mode=644")),
            "{log}"
        );
    }

    // Access by the group causes no warning.
    let log = log_with_mode(0o640);
    assert!(!log.contains(" mode="), "{log}");
}

/// A prefix is literal, so a `*` in it is almost certainly a mistake.
#[test]
fn warns_about_wildcard_prefix() {
    let dir = TempDir::new("users-star");
    let text = user("starry", "x", &["order:*"], &[]) + &user("plain", "y", &["order:"], &[]);
    let users = dir.write("users.toml", &text);

    let process = Server::start_with(&["--users-file", &users], &[]).process();
    process.signal(Signal::TERM);
    let log = process.wait().err;

    let lines: Vec<&str> = log.lines().filter(|line| line.contains("`*`")).collect();
    assert_eq!(lines.len(), 1, "{log}");
    for text in ["WARN", "user=\"starry\"", "order:*"] {
        assert!(lines[0].contains(text), "{log}");
    }
}
