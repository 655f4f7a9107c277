//! Job control of `fairlock run`, tested with an interactive bash on a pseudo-terminal.

use crate::exit;
use crate::support::{KeyState, Server};
use fairlock_test_support::{
    Process, TIMEOUT, clean_command, eventually, is_stopped, pid, skip_without,
};
use std::process::Stdio;
use std::time::Instant;

const CTRL_C: &str = "\x03";
const CTRL_Z: &str = "\x1a";

/// The output of `echo code-$?` after a command that ended by SIGINT, which is signal 2: 128 + 2.
const INTERRUPTED: &str = "code-130";

/// An interactive bash, in which the function `f` runs the binary. script(1) provides its terminal.
struct Shell {
    process: Process,
}

impl Shell {
    fn start(server: &Server) -> Shell {
        let mut command = clean_command(
            "script",
            ["-qec", "bash --norc --noprofile -i", "/dev/null"],
        );
        command
            .stdin(Stdio::piped())
            .env("FAIRLOCK_SERVERS", &server.address)
            .env("PS1", "")
            .env("TERM", "dumb");
        let mut shell = Shell {
            process: Process::start(command),
        };

        // The shell computes the marker, so that the echo of the input cannot match it.
        shell.send("set +o emacs; stty -echo; echo shell-$((1+1))\n");
        shell.expect_line("shell-2");
        shell.send(&format!(
            "f() {{ {} \"$@\"; }}\n",
            env!("CARGO_BIN_EXE_fairlock")
        ));
        shell
    }

    fn send(&mut self, text: &str) {
        self.process.input(text);
    }

    fn expect_line(&mut self, needle: &str) -> String {
        self.expect_any(&[needle])
    }

    /// Returns the next line that contains one of `needles`.
    fn expect_any(&mut self, needles: &[&str]) -> String {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let line = self.process.line();
            // A failed test shows the transcript.
            println!("{line}");
            if needles.iter().any(|needle| line.contains(needle)) {
                return line;
            }
            assert!(Instant::now() < deadline, "{needles:?} were not seen");
        }
    }

    /// Runs `jobs`, and returns all unread output up to the end of the list.
    fn jobs(&mut self) -> String {
        self.send("jobs; echo listed-$((1+2))\n");

        let mut output = String::new();
        while !output.contains("listed-3") {
            output += &self.process.line();
            output.push('\n');
        }
        output
    }

    /// Presses Ctrl+Z once the command has printed `ready-$$`, and waits for the job to stop.
    fn suspend_command(&mut self) {
        let line = self.expect_line("ready-");
        let (_, command) = line.trim_end().rsplit_once('-').expect("a pid");

        self.send(CTRL_Z);
        self.expect_line("Stopped");
        // Bash waits only for `run`. Until the command stops too, it can read input meant for bash.
        eventually("the command stops", || {
            is_stopped(pid(command.parse().expect("a pid")))
        });
    }
}

#[test]
fn ctrl_c_reaches_command_once() {
    if skip_without("script") {
        return;
    }

    let server = Server::start();
    let mut shell = Shell::start(&server);

    // The command adds an `x` to `n` for each SIGINT, and allows time for a duplicate to arrive.
    shell.send(
        "f run k -- sh -c 'trap \"echo hit; n=x\\$n\" INT; echo ready-now; \
         while [ \"$n\" = \"\" ]; do sleep 0.01; done; sleep 0.3; echo count-$n; exit 7'\n",
    );
    shell.expect_line("ready-now");

    shell.send(CTRL_C);
    shell.expect_line("hit");
    let count = shell.expect_line("count-");
    assert_eq!(count.trim_end(), "count-x");

    // `run` ends by SIGINT whatever the command's code.
    shell.send("echo code-$?\n");
    shell.expect_line(INTERRUPTED);

    // The interrupt did not end the shell.
    shell.send("echo alive-$((2+2))\n");
    shell.expect_line("alive-4");
}

/// Bash continues a script after Ctrl+C, unless the interrupted command ends by SIGINT itself.
#[test]
fn ctrl_c_ends_calling_script() {
    if skip_without("script") {
        return;
    }

    let server = Server::start();
    server.acquire("held");
    let binary = env!("CARGO_BIN_EXE_fairlock");

    for arguments in [
        "run held -- true",
        "acquire held",
        "run k -- sh -c \"echo ready-now; exec sleep 600\"",
        // The command handles the signal, and exits at once with another code.
        "run k -- sh -c \"trap \\\"exit 7\\\" INT; echo ready-now; while :; do sleep 0.01; done\"",
        // timeout(1) leaves the foreground, so the terminal does not signal it.
        "run k -- timeout 600 sh -c \"echo ready-now; exec sleep 600\"",
    ] {
        let mut shell = Shell::start(&server);
        shell.send(&format!("bash -c '{binary} {arguments}; echo next-step'\n"));

        // Interrupt either the wait for the held key, or the running command.
        if arguments.contains("held") {
            eventually("the request is queued", || {
                server.state("held") == KeyState::with_waiters(1)
            });
        } else {
            shell.expect_line("ready-now");
        }

        shell.send(CTRL_C);
        shell.send("echo code-$?\n");
        let line = shell.expect_any(&["next-step", "code-"]);
        assert!(line.contains(INTERRUPTED), "{arguments}: {line}");
        assert_eq!(server.state("held"), KeyState::HELD);
        assert_eq!(server.state("k"), KeyState::FREE);
    }
}

/// `run` must not take the terminal from the other commands of its pipeline.
#[test]
fn pipeline_keeps_terminal() {
    if skip_without("script") {
        return;
    }

    let server = Server::start();
    let mut shell = Shell::start(&server);

    shell.send(
        "f run k -- yes | \
         sh -c 'read y; echo ask-me; read answer </dev/tty; echo answer-$answer'\n",
    );
    shell.expect_line("ask-me");
    shell.send("here\n");
    shell.expect_line("answer-here");
}

/// As session leader, `run` is the only process that receives SIGHUP when the terminal closes.
#[test]
fn session_leader_forwards_hangup() {
    if skip_without("script") {
        return;
    }

    let server = Server::start();
    let binary = env!("CARGO_BIN_EXE_fairlock");
    let line = format!("exec {binary} run --lease 600 k -- sh -c 'echo ready; exec sleep 600'");
    let mut command = clean_command("script", ["-qec", &line, "/dev/null"]);
    command
        .stdin(Stdio::piped())
        .env("FAIRLOCK_SERVERS", &server.address);
    let mut terminal = Process::start(command);
    assert_eq!(terminal.line().trim_end(), "ready");

    // Killing `script` closes the terminal. The lease outlasts the test, so it cannot free the key.
    drop(terminal);
    eventually("the lock is released", || {
        server.state("k") == KeyState::FREE
    });
}

/// On a terminal, a wait is reported after 5 s.
#[test]
fn long_wait_reports_holder() {
    if skip_without("script") {
        return;
    }

    let server = Server::start();
    server.acquire("two words");

    for command in ["run 'two words' -- true", "acquire 'two words'"] {
        let mut shell = Shell::start(&server);
        shell.send(&format!("f {command}\n"));
        let line = shell.expect_line("waiting for");
        assert!(
            line.contains("fairlock: waiting for lock 'two words' at position 1, held by "),
            "{line}"
        );

        shell.send(CTRL_C);
        shell.send("echo code-$?\n");
        shell.expect_line(INTERRUPTED);
    }
}

#[test]
fn command_can_read_terminal() {
    if skip_without("script") {
        return;
    }

    let server = Server::start();
    let mut shell = Shell::start(&server);

    shell.send(
        "f run k -- sh -c 'echo ask-me; read answer </dev/tty; echo answer-$answer'; \
         echo code-$?\n",
    );
    shell.expect_line("ask-me");
    shell.send("forty-two\n");
    shell.expect_line("answer-forty-two");
    shell.expect_line("code-0");
}

#[test]
fn suspends_and_resumes_command() {
    if skip_without("script") {
        return;
    }

    let server = Server::start();
    let mut shell = Shell::start(&server);

    shell.send("f run k -- sh -c 'echo ready-$$; read line; echo line-$line; exit 3'\n");
    shell.suspend_command();

    // The shell has the terminal again, and the suspended job keeps its lock.
    shell.send("echo shell-$((3+3)); jobs\n");
    shell.expect_line("shell-6");
    shell.expect_line("Stopped");
    assert_eq!(server.state("k"), KeyState::HELD);

    // `fg` prints the job's command line, and the command then reads from the terminal.
    shell.send("fg\n");
    shell.expect_line("fairlock");
    shell.send("typed\n");
    shell.expect_line("line-typed");

    shell.send("echo code-$?\n");
    shell.expect_line("code-3");
    assert_eq!(server.state("k"), KeyState::FREE);
}

#[test]
fn suspends_and_resumes_wait() {
    if skip_without("script") {
        return;
    }

    let server = Server::start();
    let token = server.acquire("k");
    let mut shell = Shell::start(&server);

    shell.send("f run k -- echo it-ran\n");
    eventually("the request is queued", || {
        server.state("k") == KeyState::with_waiters(1)
    });

    shell.send(CTRL_Z);
    shell.expect_line("Stopped");

    // `fg` prints the job's command line, and `run` continues to wait.
    shell.send("fg\n");
    shell.expect_line("fairlock");
    eventually("the request is queued", || {
        server.state("k") == KeyState::with_waiters(1)
    });

    assert_eq!(server.run(&["release", "k", &token]).code, 0);
    shell.expect_line("it-ran");
}

/// A suspended `run` cannot renew the lease. Its command must not resume without the lock.
#[test]
fn expiry_kills_suspended_command() {
    if skip_without("script") {
        return;
    }

    let server = Server::start();
    let mut shell = Shell::start(&server);

    shell.send(
        "f run --lease 1 k -- sh -c 'echo ready-$$; read line; echo it-wrote'; echo code-$?\n",
    );
    shell.suspend_command();
    eventually("the lease expires", || server.state("k") == KeyState::FREE);

    shell.send("fg; echo code-$?\n");
    shell.send("typed\n");
    let lost = format!("code-{}", exit::LOST);
    let line = shell.expect_any(&[&lost, "it-wrote"]);
    assert!(line.contains(&lost), "{line}");
}

#[test]
fn nested_runs_share_terminal() {
    if skip_without("script") {
        return;
    }

    let server = Server::start();
    let mut shell = Shell::start(&server);
    let binary = env!("CARGO_BIN_EXE_fairlock");

    shell.send(&format!(
        "f run outer -- sh -c '\
         {binary} run inner -- sh -c \"echo ask-me; read a </dev/tty; echo inner-\\$a\"; \
         echo ask-too; read b </dev/tty; echo outer-$b'\n"
    ));

    shell.expect_line("ask-me");
    shell.send("one\n");
    shell.expect_line("inner-one");

    shell.expect_line("ask-too");
    shell.send("two\n");
    shell.expect_line("outer-two");
}

/// The kernel stops a background job that reads from the terminal. `run` must stop with its
/// command, or the shell would list the job as running.
#[test]
fn background_read_stops_until_fg() {
    if skip_without("script") {
        return;
    }

    let server = Server::start();
    let mut shell = Shell::start(&server);

    shell.send("f run k -- sh -c 'read line </dev/tty; echo line-$line' &\n");
    eventually("the lock is held", || server.state("k") == KeyState::HELD);

    eventually("the shell lists it as stopped", || {
        shell.jobs().contains("Stopped")
    });

    // `fg` prints the job's command line, and the read then succeeds.
    shell.send("fg\n");
    shell.expect_line("run");
    shell.send("typed\n");
    shell.expect_line("line-typed");
}

/// A script must still be able to read from the terminal after its `run` has exited.
#[test]
fn returns_terminal_to_script() {
    if skip_without("script") {
        return;
    }

    let server = Server::start();
    let mut shell = Shell::start(&server);
    let binary = env!("CARGO_BIN_EXE_fairlock");

    shell.send(&format!(
        "sh -c '{binary} run k -- true; echo ask-me; read answer </dev/tty; echo answer-$answer'\n"
    ));
    shell.expect_line("ask-me");
    shell.send("here\n");
    shell.expect_line("answer-here");
}
