//! Pauses of the client's own process, during which no timer runs.

use super::*;

/// What a process observes, in order, when it resumes after a pause.
#[derive(Clone, Copy, Debug)]
enum Resumption {
    CallThenDisconnect,
    Disconnect,
    CallOnly,
}

/// Pauses and resumes the process, and returns whether the session has logged a warning.
fn warns_after_pause(mut h: Harness, pause: Micros, resumption: Resumption) -> bool {
    let disconnect = |h: &mut Harness| {
        h.reply(0, "N a:1");
        h.disconnect(0);
        h.disconnect(1);
    };

    h.now += pause;
    match resumption {
        Resumption::CallThenDisconnect => {
            h.acquire("l", Wait::Forever);
            disconnect(&mut h);
        }
        Resumption::Disconnect => disconnect(&mut h),
        Resumption::CallOnly => {
            h.acquire("l", Wait::Forever);
        }
    }

    h.advance(MS);
    h.logs.iter().any(|log| log.level == LogLevel::Warn)
}

/// The server closes a connection after `MAX_SILENCE`, which costs an idle client nothing.
#[test]
fn lost_connection_warns_unless_idle_process_slept_past_the_idle_timeout() {
    use Resumption::{CallOnly, CallThenDisconnect, Disconnect};
    let long = MAX_SILENCE + 5 * SECOND;
    let short = MAX_SILENCE / 5;
    let idle = || Harness::connected(&["a:1"]);
    let waiting = || {
        let mut h = idle();
        h.acquire("k", Wait::Forever);
        h
    };

    for resumption in [CallThenDisconnect, Disconnect, CallOnly] {
        assert!(
            !warns_after_pause(idle(), long, resumption),
            "{resumption:?}"
        );
        assert!(
            warns_after_pause(waiting(), long, resumption),
            "{resumption:?}"
        );
    }

    // A short pause explains no disconnect, and causes none.
    assert!(warns_after_pause(idle(), short, CallThenDisconnect));
    assert!(warns_after_pause(idle(), short, Disconnect));
    assert!(!warns_after_pause(idle(), short, CallOnly));
}

#[test]
fn waiter_outlasts_own_pause() {
    let mut h = Harness::connected(&["a:1"]);
    h.acquire("k", Wait::Forever);
    h.all_lines();

    // The pause is long enough for a stall, but no ping was sent that could be late.
    h.now += STALL_AFTER + 1500 * MS;
    h.advance_alive(3 * SECOND);

    // The wait has passed `WAIT_WARNING`, so the holders are checked. The acquire is not resent.
    let holder_check = (1, "B k 100 quiet=1 #5".to_owned());
    assert_eq!(h.resets, 0);
    assert_eq!(h.all_lines(), [holder_check]);
}
