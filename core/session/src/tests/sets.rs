//! Lock sets: several keys that are acquired, lost and released as one lock.

use super::*;

fn set_keys() -> Vec<Key> {
    vec![Key::new(b"a").unwrap(), Key::new(b"b").unwrap()]
}

impl Harness {
    /// Requests the set `a`, `b` with a 3 s lease and a 4 s wait.
    fn acquire_set(&mut self) -> CallId {
        let keys = set_keys();
        let options = plain_options(3_000, wait_ms(4_000));
        self.submit(Command::AcquireAll { keys, options })
    }

    /// Takes the unread request that starts with `prefix`.
    #[track_caller]
    pub(super) fn request(&mut self, prefix: &str) -> (PoolSlot, String) {
        for (&slot, socket) in &mut self.sockets {
            let lines = &mut socket.lines;
            if let Some(index) = lines.iter().position(|line| line.starts_with(prefix)) {
                return (slot, lines.remove(index));
            }
        }
        panic!("no request starts with {prefix:?}");
    }

    /// Takes the unread request that starts with `prefix`, and answers it with `reply`.
    #[track_caller]
    pub(super) fn respond(&mut self, prefix: &str, reply: &str) {
        let (slot, line) = self.request(prefix);
        self.reply(slot, &format!("{reply} {}", tag(&line)));
    }

    /// Acquires the set, with token 1 for `a` and token 2 for `b`.
    pub(super) fn hold_set(&mut self) -> LockId {
        let call = self.acquire_set();
        self.respond("A a", "A a 1");
        self.respond("A b", "A b 2");
        self.grant(call).lock
    }
}

#[test]
fn renews_earlier_keys_and_rolls_back() {
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire_set();

    // The first key is busy for 250 ms of the 4 s wait, which leaves 3.75 s for the second.
    h.respond("A b 3 4 if_granted=", "U b");
    h.advance(250 * MS);
    h.respond("A a 3 4 ", "A a 1");

    // While the call waits for `b`, it renews `a`. That is due 1 s after the request, at a third
    // of the 3 s lease.
    h.advance(750 * MS);
    h.respond("K a 1 3 ", "K a ok");

    // The wait for `b` times out.
    h.respond("A b 3 3.75 ", "T b");
    let error = h.result(call).unwrap().unwrap_err();
    assert_eq!(error.kind(), &ErrorKind::WaitTimeout);
    assert_eq!(error.key_bytes(), Some(&b"b"[..]));

    // The client releases `a`, and keeps no state.
    h.respond("R a 1", "R a ok");
    assert_eq!(h.session.lock_count(), 0);
    assert_eq!(h.session.in_flight(), 0);
}

#[test]
fn loss_while_waiting_fails_set() {
    let mut h = Harness::connected(&["a:1"]);
    let call = h.acquire_set();
    h.respond("A a", "A a 1");

    // The renewal of `a` is due after a third of the 3 s lease, and finds the key taken.
    h.advance(SECOND);
    h.respond("K a", "K a stale");
    let reason = LostReason::Taken;
    assert_eq!(h.error(call), ErrorKind::LockLost { reason });

    // The client cancels its request for `b`.
    h.request("C b");
}

#[test]
fn losing_one_key_loses_set() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold_set();

    let renew = h.submit(Command::RenewLock { lock, lease: None });
    h.respond("K b 2", "K b stale");
    let reason = LostReason::Taken;
    assert_eq!(h.error(renew), ErrorKind::LockLost { reason });
    assert_eq!(h.status(lock).lost, Some(LostReason::Taken));

    // The server still has the grant of `a`. It can be released even while the client is closing.
    h.submit(Command::Close);
    h.submit(Command::ReleaseLock { lock });
    h.request("R a 1");
}

#[test]
fn log_names_the_key_that_was_lost() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold_set();
    h.submit(Command::RenewLock { lock, lease: None });
    h.respond("K b 2", "K b stale");

    let losses = h.logs.iter().filter(|log| log.event == "lock_lost");
    let keys: Vec<_> = losses.map(|log| log.key.as_deref()).collect();
    assert_eq!(keys, [Some(&b"b"[..])]);
}

#[test]
fn release_of_taken_set_waits_for_every_key() {
    for is_scope in [false, true] {
        let mut h = Harness::connected(&["a:1"]);
        let lock = h.hold_set();

        // The server reports that the grant of `a` has ended, and the verification confirms it.
        h.reply(0, "! ended a 1");
        h.respond("K a 1", "K a stale");

        // Leaving a scope fails with the loss. An explicit release returns `Stale`.
        let (release, expected) = if is_scope {
            let loss = h.session.loss(lock).unwrap();
            (Command::FinishLock { lock }, Err(loss))
        } else {
            (Command::ReleaseLock { lock }, Ok(CallOutcome::Stale))
        };

        let call = h.submit(release);
        h.respond("R a 1", "R a stale");
        assert_eq!(h.result(call), None);
        h.respond("R b 2", "R b ok");
        assert_eq!(h.result(call), Some(expected));
    }
}

#[test]
fn unconfirmed_release_of_taken_set_reports_the_loss() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold_set();
    h.reply(0, "! ended a 1");
    h.respond("K a 1", "K a stale");

    let call = h.submit(Command::ReleaseLock { lock });
    // The server answers neither release.
    h.advance(RETRANSMIT_TIMEOUT);
    assert_eq!(h.result(call), Some(Ok(CallOutcome::Stale)));
}

#[test]
fn release_waits_for_every_key() {
    let mut h = Harness::connected(&["a:1"]);
    let lock = h.hold_set();
    let release = h.submit(Command::ReleaseLock { lock });

    h.respond("R a 1", "R a ok");
    assert_eq!(h.result(release), None);
    h.respond("R b 2", "R b stale");
    assert_eq!(h.result(release), Some(Ok(CallOutcome::Stale)));
}

#[test]
fn each_logged_key_has_one_acquire_and_one_release() {
    type End = fn(&mut Harness, LockId);
    // The outcome that the log reports, and a way to end the hold.
    let ends: [(&str, End); 4] = [
        ("released", |h, lock| {
            h.submit(Command::ReleaseLock { lock });
        }),
        ("released", |h, lock| h.session.drop_lock(lock, h.now)),
        ("detached", |h, lock| h.session.detach_lock(lock, h.now)),
        ("taken", |h, lock| {
            h.submit(Command::RenewLock { lock, lease: None });
            h.respond("K b", "K b stale");
        }),
    ];

    for (outcome, end) in ends {
        let mut h = Harness::connected(&["a:1"]);
        let keys = set_keys();
        let mut options = plain_options(30_000, Wait::Forever);
        options.log = true;
        let call = h.submit(Command::AcquireAll { keys, options });

        h.advance(10 * MS);
        h.respond("A a", "A a 1");
        h.advance(20 * MS);
        h.respond("A b", "A b 2");
        let lock = h.grant(call).lock;

        h.advance(100 * MS);
        end(&mut h, lock);
        h.submit(Command::Close);

        // Both acquires are logged when the set is complete. Each hold counts from its own grant.
        assert_eq!(
            h.timings(),
            [
                "acquire a granted 1 30ms".to_owned(),
                "acquire b granted 2 30ms".to_owned(),
                format!("release a {outcome} 1 120ms"),
                format!("release b {outcome} 2 100ms"),
            ]
        );
    }
}

#[test]
fn unconfirmed_set_logs_one_warning() {
    for closes in [false, true] {
        let mut h = Harness::connected(&["a:1"]);
        let lock = h.hold_set();
        h.submit(Command::ReleaseLock { lock });

        if closes {
            h.submit(Command::Exit);
        }
        h.advance(RETRANSMIT_TIMEOUT);

        assert_eq!(h.count_logs("release_failed"), 1);
        let warning = h.logs.iter().find(|log| log.event == "release_failed");
        let message = &warning.unwrap().message;
        assert!(message.ends_with(r#"(key "a" and 1 more)"#), "{message}");
    }
}
