//! Pauses of the client's own process, during which no timer runs.

use super::*;

/// What a process observes, in order, when it resumes after a pause.
#[derive(Clone, Copy, Debug)]
enum Resumption {
    CallThenDisconnect,
    Disconnect,
    CallOnly,
}

/// Pauses the process for `pause`, and resumes it for long enough to run the timers that are due.
fn pause_and_resume(h: &mut Harness, pause: Micros, resumption: Resumption) {
    h.now += pause;

    match resumption {
        Resumption::CallThenDisconnect => {
            h.acquire("l", Wait::Forever);
            find_connections_closed(h);
        }
        Resumption::Disconnect => find_connections_closed(h),
        Resumption::CallOnly => {
            h.acquire("l", Wait::Forever);
        }
    }
    h.advance(MS);
}

/// Breaks both connections. One first delivers a notification from the time of the pause, which
/// must not make that connection count as alive.
fn find_connections_closed(h: &mut Harness) {
    h.reply(0, "N a:1");
    h.disconnect(0);
    h.disconnect(1);
}

fn has_warned(h: &Harness) -> bool {
    h.logs.iter().any(|log| log.level == LogLevel::Warn)
}

/// The server closes a connection after `MAX_SILENCE`, which costs an idle client nothing.
#[test]
fn lost_connection_warns_unless_idle_process_slept_past_the_idle_timeout() {
    use Resumption::{CallOnly, CallThenDisconnect, Disconnect};
    const LONG_PAUSE: Micros = MAX_SILENCE + 5 * SECOND;
    const SHORT_PAUSE: Micros = MAX_SILENCE / 5;

    // A long pause ends the connections, however the process resumes. Only a waiter is affected.
    for resumption in [CallThenDisconnect, Disconnect, CallOnly] {
        let mut idle = Harness::connected(&["a:1"]);
        pause_and_resume(&mut idle, LONG_PAUSE, resumption);
        assert!(!has_warned(&idle), "{resumption:?}");

        let mut waiting = Harness::connected(&["a:1"]);
        waiting.acquire("k", Wait::Forever);
        pause_and_resume(&mut waiting, LONG_PAUSE, resumption);
        assert!(has_warned(&waiting), "{resumption:?}");
    }

    // A short pause explains no disconnect, and causes none.
    for (resumption, warns) in [
        (CallThenDisconnect, true),
        (Disconnect, true),
        (CallOnly, false),
    ] {
        let mut idle = Harness::connected(&["a:1"]);
        pause_and_resume(&mut idle, SHORT_PAUSE, resumption);
        assert_eq!(has_warned(&idle), warns, "{resumption:?}");
    }
}

#[test]
fn waiter_outlasts_own_pause() {
    // Longer than `STALL_AFTER`, and shorter than `WAIT_WARNING`. Its length decides how many pings
    // precede the check of the holders.
    const PAUSE: Micros = STALL_AFTER + 1500 * MS;

    let mut h = Harness::connected(&["a:1"]);
    h.acquire("k", Wait::Forever);
    h.all_lines();

    // The pause is long enough for a stall, but no ping was sent that could be late.
    h.now += PAUSE;

    // The process runs again for longer than a stall takes to detect, and its pings are answered.
    h.advance_alive(STALL_AFTER + SECOND);

    // The wait has passed `WAIT_WARNING`, so the holders are checked. The acquire is not resent.
    // Pings have used the tags 2 to 4: two on the busy connection, at 3.5 s and about 4.5 s, and
    // one on the idle connection, after `PING_INTERVAL`.
    let holder_check = (1, "B k 100 quiet=1 #5".to_owned());
    assert_eq!(h.resets, 0);
    assert_eq!(h.all_lines(), [holder_check]);
}
