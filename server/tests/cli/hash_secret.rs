//! `fairlock hash-secret`.

use crate::exit;
use fairlock_test_support::{Outcome, Process, TIMEOUT, clean_command, fairlock, outcome};
use nix::pty::openpty;
use rustix::process::Signal;
use std::fs::File;
use std::io::{Read, Write};
use std::process::Stdio;
use std::time::Instant;

/// Runs the command with `secret` as its input.
pub(crate) fn hash(secret: &str) -> Outcome {
    let mut command = fairlock(["hash-secret"]);
    command.stdin(Stdio::piped());
    let mut process = Process::start(command);
    process.input(secret);
    process.close_input();
    process.wait()
}

#[test]
fn hash_secret_reads_stdin() {
    for (input, secret) in [
        ("sesame\n", "sesame"),
        ("a b\r\n", "a b"),
        ("two\nlines", "two\nlines"),
    ] {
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

    // An empty password is refused, and so is one above the limit of 510 bytes.
    for input in ["", "\n", &"x".repeat(600)] {
        let refused = hash(input);
        assert_eq!(
            (refused.code, refused.out.as_str()),
            (exit::USAGE, ""),
            "{refused:?}"
        );
    }

    // An argument would appear in the process list.
    assert_eq!(
        outcome(fairlock(["hash-secret", "sesame"])).code,
        exit::USAGE
    );
}

#[test]
fn hash_secret_prompts_without_echo() {
    for (first, second, code) in [
        // Backspace deletes a character, and Ctrl+U the whole line.
        ("sesamx\x7fe\n", "wrong\x15sesame\n", 0),
        ("sesame\n", "sesamE\n", exit::USAGE),
        // Ctrl+C.
        ("ses\x03", "", exit::because_of(Signal::INT)),
    ] {
        let terminal = openpty(None, None).expect("a terminal");
        let copy = || terminal.slave.try_clone().expect("a descriptor");
        let mut command = clean_command(env!("CARGO_BIN_EXE_fairlock"), ["hash-secret"]);
        command.stdin(copy()).stderr(copy());
        let process = Process::start(command);

        let mut master = File::from(terminal.master);
        let mut seen = String::new();
        for (prompt, typed) in [("Password: ", first), ("Confirm password: ", second)] {
            if typed.is_empty() {
                continue;
            }
            let begin = Instant::now();
            while !seen.ends_with(prompt) {
                let mut bytes = [0; 256];
                let count = master.read(&mut bytes).expect("read prompt");
                seen.push_str(&String::from_utf8_lossy(&bytes[..count]));
                assert!(begin.elapsed() < TIMEOUT, "{seen}");
            }
            master.write_all(typed.as_bytes()).expect("write");
        }

        let outcome = process.wait();
        assert_eq!(outcome.code, code, "{outcome:?} {seen}");
        assert_eq!(
            outcome.out.starts_with("secret_hash = \"$argon2id$"),
            code == 0
        );

        let mut rest = [0; 1024];
        let count = master.read(&mut rest).expect("read output");
        seen.push_str(&String::from_utf8_lossy(&rest[..count]));
        assert!(!seen.to_lowercase().contains("ses"), "{seen}");
    }
}
