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

fn signal(number: i32) -> Signal {
    Signal {
        number,
        sender: 0,
        sent_to_group: false,
    }
}

fn deadlines(term: Time, kill: Time) -> Option<Action> {
    Some(Action::SetDeadlines(Deadlines { term, kill }))
}

const GRANTED: Event = Event::Granted {
    expiry: Time(100_000_000),
};

fn running() -> StateMachine {
    let mut state = StateMachine::new(policy());
    let (term, kill) = (Time(98_250_000), seconds(99));
    assert_eq!(
        actions(&mut state, &[GRANTED]),
        [Action::Start(Deadlines { term, kill })]
    );
    state
}

#[test]
fn releases_once_job_has_ended() {
    let mut state = running();
    assert_eq!(
        actions(&mut state, &[Event::Finished { code: 3 }]),
        [Action::Release]
    );
    assert_eq!(
        actions(&mut state, &[Event::Released(Released::Confirmed)]),
        [Action::Exit(3)]
    );
}

#[test]
fn signal_cancels_wait_and_releases_late_grant() {
    let mut state = StateMachine::new(policy());
    assert_eq!(
        actions(&mut state, &[Event::Signal(signal(SIGINT))]),
        [Action::Cancel]
    );
    assert_eq!(
        actions(&mut state, &[Event::NotAcquired { code: 1 }]),
        [Action::Exit(130)]
    );

    let mut state = StateMachine::new(policy());
    let events = [
        Event::Signal(signal(SIGTERM)),
        GRANTED,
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
        actions(
            &mut state,
            &[Event::Signal(signal(SIGINT)), Event::Signal(signal(SIGINT))]
        ),
        [Action::Cancel, Action::Exit(130)]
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
fn renewal_postpones_deadlines() {
    let mut state = running();
    let held = Event::Held {
        expiry: seconds(105),
    };
    assert_eq!(
        state.handle(seconds(89), held),
        deadlines(Time(103_250_000), seconds(104))
    );
}

#[test]
fn kills_job_before_expiry() {
    let mut state = running();
    assert_eq!(
        state.handle(seconds(97), Event::Lost(Lost::Expiring)),
        deadlines(seconds(97), seconds(99))
    );
    let events = [
        Event::Held {
            expiry: seconds(200),
        },
        Event::Lost(Lost::Taken),
        Event::Finished { code: 137 },
        Event::Released(Released::Confirmed),
    ];
    assert_eq!(
        actions(&mut state, &events),
        [Action::Release, Action::Exit(74)]
    );
}

#[test]
fn forced_release_has_short_grace() {
    let taken = Event::Lost(Lost::Taken);
    assert_eq!(
        running().handle(seconds(90), taken),
        deadlines(seconds(90), seconds(91))
    );
    let late = Time(98_500_000);
    assert_eq!(running().handle(late, taken), deadlines(late, seconds(99)));
    let mut long = StateMachine::new(Policy {
        lease: Duration::from_secs(86_400),
        ..policy()
    });
    actions(
        &mut long,
        &[Event::Granted {
            expiry: seconds(86_400),
        }],
    );
    assert_eq!(
        long.handle(seconds(10), taken),
        deadlines(seconds(10), seconds(15))
    );
}

#[test]
fn ignored_loss_keeps_exit_code() {
    let mut state = StateMachine::new(Policy {
        stop_on_lost: false,
        ..policy()
    });
    actions(&mut state, &[GRANTED]);
    let events = [
        Event::Lost(Lost::Taken),
        Event::Finished { code: 0 },
        Event::Released(Released::AlreadyLost),
    ];
    assert_eq!(
        actions(&mut state, &events),
        [Action::ReportLossIgnored, Action::Release, Action::Exit(0)]
    );
}

#[test]
fn stale_release_counts_as_loss() {
    let mut state = running();
    let events = [
        Event::Finished { code: 0 },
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
        Event::Finished { code: 0 },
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
        Event::Finished { code: 5 },
        Event::Released(Released::Unconfirmed),
    ];
    assert_eq!(
        actions(&mut state, &events),
        [Action::Release, Action::Exit(5)]
    );
}

#[test]
fn spawn_failure_releases_lock() {
    let mut state = running();
    let events = [
        Event::NotStarted {
            code: exit::NOT_FOUND,
        },
        Event::Released(Released::Confirmed),
    ];
    assert_eq!(
        actions(&mut state, &events),
        [Action::Release, Action::Exit(127)]
    );
}
