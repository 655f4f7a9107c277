//! A `run` within a `run`, and the detection of deadlocks between them.

use super::{pid_of, script};
use crate::exit;
use crate::support::{KeyState, Server, leads_session};
use fairlock_test_support::{Process, eventually, outcome};
use rustix::process::Signal;

#[test]
fn locks_can_be_nested() {
    let server = Server::start();
    let binary = env!("CARGO_BIN_EXE_fairlock");
    let text = format!(
        "echo $FAIRLOCK_KEY; {binary} run inner -- sh -c 'echo $FAIRLOCK_KEY; exit 4'; \
         echo $? $FAIRLOCK_KEY"
    );
    let outcome = server.run(&["run", "outer", "--", "sh", "-c", &text]);
    assert_eq!(
        (outcome.code, outcome.out.as_str()),
        (0, "outer\ninner\n4 outer\n"),
        "{outcome:?}"
    );
}

#[test]
fn nested_run_forwards_signal_once() {
    let server = Server::start();
    // The command adds an `x` to `n` for each SIGTERM, and allows time for a duplicate.
    let text = "trap 'n=x$n' TERM; echo $PPID; until [ $n ]; do :; done; sleep 0.5; echo $n";
    let binary = env!("CARGO_BIN_EXE_fairlock");
    let mut command = server.fairlock(["run", "outer", "--", binary]);
    command.args(script(text));
    let mut process = Process::start(command);

    // The outer watchdog recognizes a nested job by the inner watchdog's session.
    let watchdog = pid_of(&process.line());
    eventually("the watchdog has its own session", || {
        leads_session(watchdog)
    });

    process.signal(Signal::TERM);
    assert_eq!(process.wait().out, "x\n");
}

#[test]
fn detects_self_deadlock() {
    let server = Server::start();
    let binary = env!("CARGO_BIN_EXE_fairlock");

    // Runs a `fairlock` command under lock `k`.
    let inside = |inner: &str| {
        let text = format!("{binary} {inner}");
        server.run(&script(&text))
    };

    // A request that waits for `k` is refused, even through other `run` commands.
    let indirect = format!("run a -- {binary} run b -- {binary} acquire k");
    for inner in [
        "run k -- true",
        "run --wait 1h k -- true",
        "acquire k",
        "acquire --wait 1h k",
        &indirect,
    ] {
        let refused = inside(inner);
        assert_eq!(refused.code, exit::USAGE, "{refused:?}");
        assert_eq!(refused.out, "", "{refused:?}");
        assert!(
            refused.err.contains("deadlock: an enclosing"),
            "{refused:?}"
        );
    }

    // A request that does not wait cannot deadlock.
    for inner in ["run --no-wait k -- true", "acquire --no-wait k"] {
        let timed_out = inside(inner);
        assert_eq!(timed_out.code, exit::NOT_ACQUIRED, "{timed_out:?}");
        assert_eq!(timed_out.out, "", "{timed_out:?}");
    }

    // Permits deadlock only if the enclosing commands leave too few of them. Each `{permit}` is a
    // `run` that holds one of two.
    let permit = format!("run --limit 2 gpu -- {binary}");
    let within_limit = inside(&format!("{permit} {permit} status"));
    assert_eq!(within_limit.code, 0, "{within_limit:?}");

    // Each of these needs three permits in total, which only a limit of 3 allows.
    for (inner, code) in [
        (format!("{permit} {permit} {permit} status"), exit::USAGE),
        (
            format!("{permit} run --limit 2 --weight 2 gpu -- true"),
            exit::USAGE,
        ),
        (format!("{permit} run --limit 3 --weight 2 gpu -- true"), 0),
    ] {
        let nested = inside(&inner);
        assert_eq!((nested.code, nested.out.as_str()), (code, ""), "{nested:?}");
        let reports_deadlock = nested.err.contains("deadlock: an enclosing");
        assert_eq!(reports_deadlock, code == exit::USAGE, "{nested:?}");
    }

    // An inherited token that holds nothing is no deadlock, so the command waits for the holder.
    // Tokens start far above 1, so this is not the holder's token.
    let token = server.acquire("k");
    let mut command = server.fairlock(["run", "k", "--", "true"]);
    command.env("FAIRLOCK_KEY", "k").env("FAIRLOCK_TOKENS", "1");
    let waiting = Process::start(command);
    eventually("the request is queued", || {
        server.state("k") == KeyState::with_waiters(1)
    });

    assert_eq!(server.run(&["release", "k", &token]).code, 0);
    let finished = waiting.wait();
    assert_eq!(finished.code, 0, "{finished:?}");
}

/// The inner set can acquire `a` before it waits for `k`. Neither the lease nor the minimum hold
/// time may then keep `a`.
#[test]
fn self_deadlock_frees_the_other_keys() {
    let server = Server::start();
    let binary = env!("CARGO_BIN_EXE_fairlock");
    let text = format!("{binary} run --min-hold=1h --lease=1h a --also k -- true");
    let refused = server.run(&script(&text));
    assert_eq!(refused.code, exit::USAGE);
    assert!(refused.err.contains("deadlock"), "{refused:?}");
    assert_eq!(server.state("a"), KeyState::FREE);
}

/// The error quotes the wait of the request, which must be the whole `--wait`.
#[test]
fn deadlock_check_does_not_use_up_the_wait() {
    let server = Server::start();
    assert_eq!(server.run(&["acquire", "--lease=1h", "k"]).code, 0);
    let binary = env!("CARGO_BIN_EXE_fairlock");

    for inner in ["run --wait=2 k -- true", "acquire --wait=2 k"] {
        let text = format!("{binary} {inner}");
        let nested = server.run(&["run", "outer", "--", "sh", "-c", &text]);
        assert!(nested.err.contains("timed out after 2s"), "{nested:?}");
    }
}

/// The check is a query, which the client retries for all of `--retry-for`. `run` must not wait for
/// its result.
#[test]
fn wait_limits_the_deadlock_check_during_an_outage() {
    let server = Server::start();
    let mut nested = server.fairlock(["run", "--wait=0.2", "--retry-for=1h", "k", "--", "true"]);
    // These variables imitate an enclosing `run`, and so enable the check.
    nested
        .env("FAIRLOCK_KEY", "outer")
        .env("FAIRLOCK_TOKENS", "1");

    server.process().kill();
    assert_eq!(outcome(nested).code, exit::UNREACHABLE);
}
