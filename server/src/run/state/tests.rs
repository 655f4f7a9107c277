use super::*;
use crate::sys::signal::{SIGINT, SIGTERM};

fn policy() -> Policy {
    Policy {
        lease: Duration::from_secs(16),
        stop_on_lost: true,
        timeout_code: 75,
        lost_code: 74,
    }
}

fn seconds(time: u64) -> Time {
    Time(time * 1_000_000)
}

/// Feeds the events at time zero and collects the actions.
fn actions(state: &mut StateMachine, events: &[Event]) -> Vec<Action> {
    let each = events
        .iter()
        .flat_map(|event| state.handle(seconds(0), *event));
    each.collect()
}

fn running() -> StateMachine {
    let mut state = StateMachine::new(policy());
    assert_eq!(
        actions(&mut state, &[Event::Granted, Event::Started]),
        [Action::Start]
    );
    state
}

#[test]
fn releases_once_group_is_empty() {
    let mut state = running();
    assert_eq!(actions(&mut state, &[Event::Exited(Exited::Exit(3))]), []);
    assert_eq!(actions(&mut state, &[Event::GroupEmpty]), [Action::Release]);
    assert_eq!(
        actions(&mut state, &[Event::Released(Released::Confirmed)]),
        [Action::Exit(3)]
    );
}

#[test]
fn signal_exit_adds_128() {
    let mut state = running();
    let events = [
        Event::Exited(Exited::Signal(SIGTERM)),
        Event::GroupEmpty,
        Event::Released(Released::Confirmed),
    ];
    assert_eq!(
        actions(&mut state, &events),
        [Action::Release, Action::Exit(143)]
    );
}

#[test]
fn signal_cancels_wait_and_releases_late_grant() {
    let mut state = StateMachine::new(policy());
    assert_eq!(
        actions(&mut state, &[Event::Signal(SIGINT)]),
        [Action::Cancel]
    );
    assert_eq!(
        actions(&mut state, &[Event::NotAcquired { code: 1 }]),
        [Action::Exit(130)]
    );

    let mut state = StateMachine::new(policy());
    let events = [
        Event::Signal(SIGTERM),
        Event::Granted,
        Event::Released(Released::Confirmed),
    ];
    assert_eq!(
        actions(&mut state, &events),
        [Action::Cancel, Action::Release, Action::Exit(143)]
    );
}

#[test]
fn second_signal_exits_immediately() {
    let mut state = StateMachine::new(policy());
    assert_eq!(
        actions(&mut state, &[Event::Signal(SIGINT), Event::Signal(SIGINT)]),
        [Action::Cancel, Action::Exit(130)]
    );
}

#[test]
fn wait_survives_resize_and_suspend() {
    let mut state = StateMachine::new(policy());
    let events = [SIGWINCH, SIGTSTP, SIGCONT].map(Event::Signal);
    assert_eq!(actions(&mut state, &events), [Action::Suspend]);
    assert_eq!(actions(&mut state, &[Event::Granted]), [Action::Start]);
}

#[test]
fn forwards_signals_until_group_is_empty() {
    let mut state = running();
    assert_eq!(
        actions(
            &mut state,
            &[Event::Signal(SIGTERM), Event::Signal(SIGTSTP)]
        ),
        [Action::Send(SIGTERM), Action::Send(SIGTSTP)]
    );
    assert_eq!(
        actions(
            &mut state,
            &[Event::Exited(Exited::Exit(0)), Event::Signal(SIGWINCH)]
        ),
        [Action::Send(SIGWINCH)]
    );
}

#[test]
fn applies_custom_exit_codes() {
    let custom = Policy {
        timeout_code: 1,
        lost_code: 2,
        ..policy()
    };
    for (code, expected) in [
        (exit::NOT_ACQUIRED, 1),
        (exit::LOST, 2),
        (exit::UNREACHABLE, 69),
    ] {
        let mut state = StateMachine::new(custom);
        assert_eq!(
            actions(&mut state, &[Event::NotAcquired { code }]),
            [Action::Exit(expected)]
        );
    }
}

#[test]
fn kills_group_before_expiry() {
    let mut state = running();
    let end = seconds(100);
    assert_eq!(
        state.handle(seconds(98), Event::Lost(Lost::ExpiresAt(end))),
        [Action::Terminate]
    );
    assert_eq!(state.wake_at(), Some(seconds(99)));
    assert_eq!(state.handle(Time(98_999_999), Event::Tick), []);
    assert_eq!(state.handle(seconds(99), Event::Tick), [Action::Kill]);
    let events = [
        Event::Exited(Exited::Signal(9)),
        Event::GroupEmpty,
        Event::Released(Released::AlreadyLost),
    ];
    assert_eq!(
        actions(&mut state, &events),
        [Action::Release, Action::Exit(74)]
    );
}

#[test]
fn deadlines_are_fractions_of_lease() {
    assert_eq!(policy().deadlines(seconds(100)), (seconds(98), seconds(99)));
}

#[test]
fn kills_immediately_after_expiry() {
    let mut state = running();
    assert_eq!(
        state.handle(seconds(200), Event::Lost(Lost::ExpiresAt(seconds(100)))),
        [Action::Kill]
    );
}

#[test]
fn forced_release_has_short_grace() {
    let mut state = running();
    assert_eq!(
        state.handle(seconds(10), Event::Lost(Lost::Taken)),
        [Action::Terminate]
    );
    assert_eq!(state.wake_at(), Some(seconds(11)));
    let mut long = StateMachine::new(Policy {
        lease: Duration::from_secs(86_400),
        ..policy()
    });
    actions(&mut long, &[Event::Granted, Event::Started]);
    long.handle(seconds(10), Event::Lost(Lost::Taken));
    assert_eq!(long.wake_at(), Some(seconds(15)));
}

#[test]
fn handles_loss_once() {
    let mut state = running();
    let lost = Event::Lost(Lost::Taken);
    assert_eq!(actions(&mut state, &[lost, lost]), [Action::Terminate]);
}

#[test]
fn ignored_loss_keeps_exit_code() {
    let mut state = StateMachine::new(Policy {
        stop_on_lost: false,
        ..policy()
    });
    let events = [
        Event::Granted,
        Event::Started,
        Event::Lost(Lost::Taken),
        Event::Exited(Exited::Exit(0)),
        Event::GroupEmpty,
        Event::Released(Released::AlreadyLost),
    ];
    assert_eq!(
        actions(&mut state, &events),
        [
            Action::Start,
            Action::ReportLossIgnored,
            Action::Release,
            Action::Exit(0)
        ]
    );
}

#[test]
fn stale_release_counts_as_loss() {
    let mut state = running();
    let events = [
        Event::Exited(Exited::Exit(0)),
        Event::GroupEmpty,
        Event::Released(Released::AlreadyLost),
    ];
    assert_eq!(
        actions(&mut state, &events),
        [Action::Release, Action::Exit(74)]
    );
}

#[test]
fn ignores_loss_during_release() {
    let mut state = running();
    let events = [
        Event::Exited(Exited::Exit(0)),
        Event::GroupEmpty,
        Event::Lost(Lost::Taken),
        Event::Released(Released::Unconfirmed),
    ];
    assert_eq!(
        actions(&mut state, &events),
        [Action::Release, Action::Exit(0)]
    );
}

#[test]
fn unconfirmed_release_keeps_exit_code() {
    let mut state = running();
    let events = [
        Event::Exited(Exited::Exit(5)),
        Event::GroupEmpty,
        Event::Released(Released::Unconfirmed),
    ];
    assert_eq!(
        actions(&mut state, &events),
        [Action::Release, Action::Exit(5)]
    );
}

#[test]
fn loss_during_spawn_terminates_command() {
    let mut state = StateMachine::new(policy());
    let events = [Event::Granted, Event::Lost(Lost::Taken), Event::Started];
    assert_eq!(
        actions(&mut state, &events),
        [Action::Start, Action::Terminate]
    );
}

#[test]
fn spawn_failure_releases_lock() {
    let mut state = StateMachine::new(policy());
    let events = [
        Event::Granted,
        Event::NotStarted {
            code: exit::NOT_FOUND,
        },
        Event::Released(Released::Confirmed),
    ];
    assert_eq!(
        actions(&mut state, &events),
        [Action::Start, Action::Release, Action::Exit(127)]
    );
}

#[test]
fn reports_slow_drain() {
    let mut state = running();
    assert_eq!(state.handle(seconds(5), Event::Exited(Exited::Exit(0))), []);
    assert_eq!(state.wake_at(), Some(seconds(6)));
    assert_eq!(
        state.handle(seconds(6), Event::Tick),
        [Action::ReportDraining]
    );
    assert_eq!(state.wake_at(), None);
    assert_eq!(
        state.handle(seconds(60), Event::GroupEmpty),
        [Action::Release]
    );
}

#[test]
fn stopped_command_suspends_run() {
    let mut state = running();
    assert_eq!(actions(&mut state, &[Event::Stopped]), [Action::Suspend]);
}
