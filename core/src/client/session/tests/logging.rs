//! The log records that applications see.

use super::*;

#[test]
fn logs_disconnect_failover_and_lost_lock() {
    let mut h = Harness::new(&["a:1", "b:1"]);
    h.accept_as(0, "active", "a:1", "a:1,b:1");
    h.accept_as(1, "standby", "a:1", "a:1,b:1");
    h.hold("k", 1_000, false);
    h.logs.clear();

    h.disconnect(0);
    h.reply(1, "N b:1");
    h.accept_as(0, "standby", "b:1", "a:1,b:1");
    let logs: Vec<_> = h
        .logs
        .iter()
        .map(|r| (r.level, r.message.as_str()))
        .collect();
    assert_eq!(
        logs,
        [
            (
                LogLevel::Warn,
                "connection lost: connection reset (server a:1)"
            ),
            (LogLevel::Info, "active node changed (server b:1)"),
            (LogLevel::Info, "connection restored (server a:1)"),
        ]
    );

    h.advance(900 * MS);
    let lost = h.logs.pop().unwrap();
    assert_eq!((lost.level, lost.event), (LogLevel::Warn, "lock_lost"));
    assert_eq!(lost.key.unwrap(), b"k");
}

#[test]
fn close_logs_lock_that_was_taken() {
    for (reply, warnings) in [("ok", 0), ("stale", 1)] {
        let mut h = Harness::connected(&["a:1"]);
        h.hold("k", 60_000, false);
        h.submit(Command::Close);
        let (slot, line) = h.all_lines().pop().unwrap();
        h.reply(slot, &format!("R k {reply} {}", tag(&line)));
        let logs = h.logs.iter().filter(|log| log.level == LogLevel::Warn);
        assert_eq!(logs.count(), warnings);
    }
}
