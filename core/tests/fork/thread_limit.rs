//! Clients and servers in a process that cannot start a thread. Only Linux has such a limit.
#![cfg(target_os = "linux")]

use fairlock::__internal::Block;
use fairlock::__internal::server::{hash_secret, view};
use fairlock::server::Settings;
use fairlock::{Client, Server};
use fairlock_test_support::{RawClient, TempDir, eventually, forked};

/// Runs `test` in a forked child, as a user to which limits and permissions apply.
pub(crate) fn unprivileged(test: impl FnOnce()) {
    const NOBODY: libc::uid_t = 65534;
    forked(|| {
        // SAFETY: a system call with valid arguments. It fails unless the user is root.
        unsafe { libc::setuid(NOBODY) };
        test();
    });
}

/// Runs `body` while this process cannot start a thread.
fn without_threads<T>(body: impl FnOnce() -> T) -> T {
    let previous = swap_thread_limit(0);
    assert!(std::thread::Builder::new().spawn(|| ()).is_err());
    let result = body();
    swap_thread_limit(previous);
    result
}

/// Sets the soft limit on the user's processes and threads, and returns the previous one.
fn swap_thread_limit(new: libc::rlim_t) -> libc::rlim_t {
    // SAFETY: a limit is plain data, and the system calls have valid arguments.
    unsafe {
        let mut limit: libc::rlimit = std::mem::zeroed();
        libc::getrlimit(libc::RLIMIT_NPROC, &raw mut limit);
        let previous = std::mem::replace(&mut limit.rlim_cur, new);
        libc::setrlimit(libc::RLIMIT_NPROC, &raw const limit);
        previous
    }
}

fn server_with(change: impl FnOnce(&mut Settings)) -> Server {
    let mut settings = Settings::default();
    change(&mut settings);
    Server::builder()
        .settings(settings)
        .start_blocking()
        .unwrap()
}

#[test]
fn client_resolves_a_name_after_the_limit_ends() {
    unprivileged(|| {
        let server = server_with(|_| {});
        let _keeps_io_thread = crate::support::client(&server);

        let client = without_threads(|| {
            let client = Client::new(format!("localhost:{}", server.address().port())).unwrap();

            // Resolving the name needs a thread, so the call fails when its short wait ends.
            let wait = std::time::Duration::from_millis(500);
            let error = client.acquire("k").wait(wait).block().unwrap_err();
            assert!(
                error.to_string().contains("cannot start a thread"),
                "{error}"
            );
            client
        });

        client.connected().block().unwrap();
    });
}

/// Without a thread to read the file again, the client uses the secret that `build` has read.
#[test]
fn client_connects_with_the_previous_secret() {
    unprivileged(|| {
        let dir = TempDir::new("thread-limit");
        let secret = dir.write("secret", "sesame");
        let server = server_with(|settings| settings.secret_file = Some(secret.clone().into()));
        let _keeps_io_thread = Client::new(server.address()).unwrap();

        without_threads(|| {
            let builder = Client::builder().servers(server.address());
            let client = builder.secret_file(secret).build().unwrap();
            client.connected().block().unwrap();
        });
    });
}

fn accepts(server: &Server, auth: &str) -> bool {
    let reply = RawClient::connect(server.address()).request(&format!("H 1 auth={auth}"));
    reply.starts_with("H 1 ")
}

#[test]
fn server_reloads_after_the_limit_ends() {
    unprivileged(|| {
        let dir = TempDir::new("thread-limit");
        let secret = dir.write("secret", "old");
        let server = server_with(|settings| settings.secret_file = Some(secret.into()));

        without_threads(|| {
            server.reload();
            eventually("the reload fails", || {
                let files = view(&server).reload_status();
                files.iter().any(|(_, file)| file.error.is_some())
            });
            assert!(accepts(&server, "old"));
        });

        // The failed reload does not prevent the next one.
        dir.write("secret", "new");
        server.reload();
        eventually("the new secret", || accepts(&server, "new"));
    });
}

#[test]
fn server_checks_a_password_without_a_new_thread() {
    unprivileged(|| {
        let dir = TempDir::new("thread-limit");
        let hash = hash_secret(b"sesame").unwrap();
        let user = format!("[[user]]\nname = 'a'\nsecret_hash = '{hash}'\nkey_prefixes = []");
        let users = dir.write("users", &user);
        let server = server_with(|settings| settings.users_file = Some(users.into()));

        assert!(without_threads(|| accepts(&server, "a:sesame")));
    });
}
