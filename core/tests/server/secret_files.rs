//! Reloading of secret files by servers and clients.
//!
//! The password of the user `a` is `of-a`, and so on.

use crate::nodes::server_with;
use crate::users::user;
use fairlock::__internal::Block;
use fairlock::__internal::server::view;
use fairlock::{Client, ErrorCode, ErrorKind, Server};
use fairlock_test_support::{RawClient, TIMEOUT, TempDir, eventually, wait_for};
use std::sync::mpsc;

fn accepts(server: &Server, auth: &str) -> bool {
    let reply = RawClient::connect(server.address()).request(&format!("H 1 auth={auth}"));
    reply.starts_with("H 1 ")
}

/// Requests a reload, and waits until it fails with `expected`.
fn assert_reload_fails(server: &Server, expected: &str) {
    server.reload();
    eventually(expected, || {
        let files = view(server).reload_status();
        let mut errors = files.into_iter().filter_map(|(_, file)| file.error);
        errors.any(|error| error.contains(expected))
    });
}

#[cfg(unix)]
fn create_fifo(path: &str) {
    let status = std::process::Command::new("mkfifo").arg(path).status();
    assert!(status.expect("run mkfifo").success());
}

#[test]
fn invalid_file_revokes_nothing_and_blocks_no_other_reload() {
    let dir = TempDir::new("secret-files");
    let secret = dir.write("secret", "old");
    let users = dir.write("users", &user("a", &[], &[]));
    let server = server_with(|settings| {
        settings.secret_file = Some(secret.into());
        settings.users_file = Some(users.into());
    });

    // After each invalid change, the previous secret and the previous user still work.
    for (name, contents, expected) in [
        // No secret.
        ("secret", "", "between 1 and 512"),
        // A second secret that equals a user's login.
        ("secret", "old\n\na:of-a", "login of user a"),
        // A template that was not filled in, in each file.
        ("secret", "${SECRET}", "a line looks like a placeholder"),
        (
            "users",
            &user("a", &[], &[]).replace("of-a", "${PASSWORD}"),
            "secret looks like a placeholder",
        ),
        // Only whitespace, in each file.
        ("users", " \n", "file is empty"),
        ("secret", " \n", "between 1 and 512"),
    ] {
        dir.write(name, contents);
        assert_reload_fails(&server, expected);
        assert!(accepts(&server, "old"));
        assert!(accepts(&server, "a:of-a"));
    }

    // A valid secret takes effect although the users file is still invalid.
    dir.write("secret", "new");
    server.reload();
    eventually("the new secret", || accepts(&server, "new"));
    assert!(!accepts(&server, "old"));
}

#[test]
#[cfg(unix)]
fn hung_file_blocks_no_other_reload() {
    let dir = TempDir::new("secret-files");
    let secret = dir.write("secret", "old");
    let users = dir.write("users", &user("a", &[], &[]));
    let server = server_with(|settings| {
        settings.secret_file = Some((&secret).into());
        settings.users_file = Some(users.into());
    });

    // Opening a FIFO blocks like a hung file system.
    let fifo = dir.file("fifo");
    create_fifo(&fifo);
    std::fs::remove_file(&secret).expect("remove file");
    std::os::unix::fs::symlink(&fifo, &secret).expect("create link");

    // The users file is reloaded, and the previous secret stays in use.
    dir.write("users", &user("b", &[], &[]));
    assert_reload_fails(&server, "timed out reading");
    eventually("the new user", || accepts(&server, "b:of-b"));
    assert!(accepts(&server, "old"));
    assert!(!accepts(&server, "a:of-a"));

    // Opening the FIFO for writing ends the hung read, which finds that the file has changed.
    std::fs::rename(dir.write("next", "new"), &secret).expect("replace file");
    let writer = std::fs::File::options().read(true).write(true).open(&fifo);
    drop(writer.expect("open FIFO"));
    eventually("the new secret", || accepts(&server, "new"));
}

#[test]
#[cfg(unix)]
fn file_that_becomes_a_pipe_is_read_once() {
    let dir = TempDir::new("secret-files");
    let secret = dir.write("secret", "old");
    let server = server_with(|settings| settings.secret_file = Some((&secret).into()));

    std::fs::remove_file(&secret).expect("remove file");
    create_fifo(&secret);
    let fifo = secret.clone();
    std::thread::spawn(move || std::fs::write(fifo, "piped"));

    // Writing changes the pipe's modification time, so this reload reads twice. Opening the pipe
    // again would block forever.
    server.reload();
    eventually("the piped secret", || accepts(&server, "piped"));

    // A regular file can replace the pipe again.
    std::fs::rename(dir.write("next", "new"), &secret).expect("replace pipe");
    server.reload();
    eventually("the new secret", || accepts(&server, "new"));
}

#[test]
fn client_reads_its_file_for_each_connection() {
    let dir = TempDir::new("secret-files");
    // A client uses only the first line of its file.
    let client_file = dir.write("client", "one\n\nx");
    let server_file = dir.write("server", "one");
    let server = server_with(|settings| settings.secret_file = Some(server_file.into()));

    let (sender, logs) = mpsc::channel();
    let client = Client::builder()
        .servers(server.address())
        .secret_file(&client_file)
        .on_log(move |record| _ = sender.send(record.event))
        .build()
        .expect("valid options");
    let lock = client.acquire("k").block().expect("acquire");

    // The server changes first, and the client's file is missing for a while.
    std::fs::remove_file(&client_file).expect("remove file");
    dir.write("server", "two");
    server.reload();
    let error = wait_for("the rejection", || client.inspect("k").block().err());
    let code = ErrorCode::Auth;
    assert_eq!(error.kind(), &ErrorKind::Refused { code });

    // The client logs that it cannot read its file.
    loop {
        let event = logs.recv_timeout(TIMEOUT).expect("a warning");
        if event == "reload_failed" {
            break;
        }
    }

    // The client recovers once its file has the new secret, and still holds its lock.
    dir.write("client", "two");
    eventually("the recovery", || client.inspect("k").block().is_ok());
    assert_eq!(lock.release().block(), Ok(true));
}
