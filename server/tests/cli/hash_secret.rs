//! `fairlock hash-secret`.

use crate::exit;
use crate::support::Server;
use fairlock::__internal::protocol::limits::SECRET_BYTES;
use fairlock_test_support::{Outcome, Process, TempDir, eventually, fairlock, outcome};
use nix::pty::openpty;
use rustix::process::Signal;
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::process::Stdio;

/// Leaves room for a one-byte user name and the colon in `user:password`.
const MAX_PASSWORD_BYTES: usize = SECRET_BYTES - 2;

/// Runs the command with `secret` as its input.
pub(crate) fn hash(secret: &str) -> Outcome {
    let mut command = fairlock(["hash-secret"]);
    command.stdin(Stdio::piped());
    let mut process = Process::start(command);
    process.input(secret);
    process.close_input();
    process.wait()
}

/// Returns whether a server accepts `password` from a user whose entry has `hash_line`.
fn can_log_in(hash_line: &str, password: &str) -> bool {
    let dir = TempDir::new("hash-secret");
    let users = format!(
        "[[user]]\nname = \"app\"\n{hash_line}key_prefixes = [\"\"]\npermissions = [\"lock\"]\n"
    );
    let file = dir.write("users.toml", &users);
    let server = Server::start_with(&["--users-file", &file], &[]);

    let mut command = server.fairlock(["acquire", "k"]);
    command.env("FAIRLOCK_SECRET", format!("app:{password}"));
    outcome(command).code == 0
}

#[test]
fn hash_secret_reads_stdin() {
    // The output names the algorithm and its cost parameters, and does not reveal the password.
    for (input, secret) in [("sesame\n", "sesame"), ("a b\r\n", "a b")] {
        let hashed = hash(input);
        assert_eq!((hashed.code, hashed.err.as_str()), (0, ""));
        assert!(
            hashed
                .out
                .starts_with("secret_hash = \"$argon2id$v=19$m=19456,t=2,p=1$"),
            "{hashed:?}"
        );
        assert!(!hashed.out.contains(secret));
    }

    // The hash is that of the input without its final line break.
    for input in ["a b", "a b\n", "a b\r\n"] {
        let hashed = hash(input);
        assert!(can_log_in(&hashed.out, "a b"), "{input:?}");
    }

    // A password that could never log in is refused.
    let too_long = "x".repeat(MAX_PASSWORD_BYTES + 1);
    for input in [
        "",
        "\n",
        "two\nlines",
        "blank line\n\n",
        "\u{feff}marked\n",
        &too_long,
    ] {
        let refused = hash(input);
        assert_eq!(
            (refused.code, refused.out.as_str()),
            (exit::USAGE, ""),
            "{refused:?}"
        );
    }

    // A server could not recognize these mistakes once they are hashed.
    for (input, problem) in [
        ("${PASSWORD}\n", "placeholder"),
        (&hash("sesame").out, "password hash"),
    ] {
        let refused = hash(input);
        assert_eq!((refused.code, refused.out.as_str()), (exit::USAGE, ""));
        assert!(refused.err.contains(problem), "{refused:?}");
    }

    // An argument would appear in the process list.
    assert_eq!(
        outcome(fairlock(["hash-secret", "sesame"])).code,
        exit::USAGE
    );
}

/// Appends the output of a non-blocking terminal to `screen` until the new part contains `text`.
fn read_until(terminal: &mut File, text: &str, screen: &mut String) {
    let start = screen.len();
    eventually(&format!("the terminal shows {text:?}"), || {
        let mut bytes = Vec::new();
        let error = terminal
            .read_to_end(&mut bytes)
            .expect_err("an open terminal");
        assert_eq!(error.kind(), ErrorKind::WouldBlock);
        screen.push_str(&String::from_utf8_lossy(&bytes));

        screen[start..].contains(text)
    });
}

#[test]
fn hash_secret_prompts_without_echo() {
    const PROMPTS: [&str; 2] = ["Password: ", "Confirm password: "];

    for (answers, code) in [
        // Backspace deletes a character, and Ctrl+U the whole line.
        (&["sesamx\x7fe\n", "wrong\x15sesame\n"][..], 0),
        // The confirmation differs.
        (&["sesame\n", "sesamE\n"], exit::USAGE),
        // Ctrl+C ends the command at the first prompt.
        (&["ses\x03"], exit::because_of(Signal::INT)),
    ] {
        let terminal = openpty(None, None).expect("a terminal");
        let slave = || terminal.slave.try_clone().expect("a descriptor");
        let mut command = fairlock(["hash-secret"]);
        command.stdin(slave()).stderr(slave());
        let process = Process::start(command);

        // A missing prompt must fail the test instead of blocking it.
        let mut master = File::from(terminal.master);
        rustix::io::ioctl_fionbio(&master, true).expect("set non-blocking");

        let mut screen = String::new();
        for (prompt, answer) in PROMPTS.into_iter().zip(answers) {
            read_until(&mut master, prompt, &mut screen);
            assert!(screen.ends_with(prompt), "{screen}");
            master.write_all(answer.as_bytes()).expect("write");
        }

        let outcome = process.wait();
        assert_eq!(outcome.code, code, "{outcome:?} {screen}");
        let has_hash = outcome.out.starts_with("secret_hash = \"$argon2id$");
        assert_eq!(has_hash, code == 0, "{outcome:?}");

        // The command ends the line after the last answer, so any echo precedes that newline.
        // Every answer contains "ses".
        read_until(&mut master, "\n", &mut screen);
        assert!(!screen.to_lowercase().contains("ses"), "{screen}");
    }
}
