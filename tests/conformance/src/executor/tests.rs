//! Checks that the executor accepts correct behaviour and detects each kind of failure.

use super::*;
use crate::driver::Exited;
use crate::scenario;
use crate::server::EventKind;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::sync::Mutex;

/// A client with one raw connection. Besides `open`, it has these commands:
///
/// - `send LINE` sends a line, in which `_` stands for a space.
/// - `send_after MS LINE` sends a line later, from another thread.
/// - `recv` reports the next line from the server as its result.
/// - `report TEXT` reports the text as its result.
/// - `reset` resets the connection.
/// - `wait MS` blocks the executor, as a slow machine would.
#[derive(Default)]
struct FakeDriver {
    events: Mutex<Option<Sender<Event>>>,
    stream: Mutex<Option<TcpStream>>,
}

impl FakeDriver {
    fn report(&self, op: &str, text: &str) {
        let events = self.events.lock().expect("mutex poisoned");
        let kind = EventKind::Result {
            op: op.to_owned(),
            text: text.to_owned(),
        };
        let at = Instant::now();
        events
            .as_ref()
            .expect("attached")
            .send(Event { at, kind })
            .expect("receiver is alive");
    }

    /// Connects and sends a handshake. A failure becomes the result of operation 1.
    fn connect(&self, address: &str) {
        match TcpStream::connect(address) {
            Ok(stream) => {
                *self.stream.lock().expect("mutex poisoned") = Some(stream);
                self.write("H 1 id=0123456789abcdef0123456789abcdef name=conformance");
            }
            // A listener's reset can arrive before `connect` returns. The node has then accepted
            // the connection, just as if the reset had arrived a moment later.
            Err(error) if error.kind() == ErrorKind::ConnectionReset => {}
            Err(error) => self.report("1", &format!("{:?}", error.kind())),
        }
    }

    fn write(&self, line: &str) {
        let stream = self.stream.lock().expect("mutex poisoned");
        let mut stream = stream.as_ref().expect("connected");
        // Some tests reset the connection on purpose.
        let _ = stream.write_all(format!("{line}\n").as_bytes());
    }

    fn write_later(&self, line: &str, delay: Duration) {
        let stream = self.stream.lock().expect("mutex poisoned");
        let stream = stream.as_ref().expect("connected");
        let mut stream = stream.try_clone().expect("clone socket");

        let line = format!("{line}\n");
        thread::spawn(move || {
            thread::sleep(delay);
            stream.write_all(line.as_bytes())
        });
    }

    /// Closes the connection with a zero linger time, which sends RST.
    fn reset(&self) {
        let stream = self.stream.lock().expect("mutex poisoned").take();
        let stream = stream.expect("connected");
        socket2::SockRef::from(&stream)
            .set_linger(Some(Duration::ZERO))
            .expect("set SO_LINGER");
    }

    fn recv(&self) -> String {
        let stream = self.stream.lock().expect("mutex poisoned");
        let mut stream = stream.as_ref().expect("connected");

        // Read single bytes, so that the following line stays in the socket.
        let mut line = Vec::new();
        loop {
            let mut byte = [0];
            let length = stream.read(&mut byte).expect("read reply");
            if length == 0 || byte[0] == b'\n' {
                break;
            }
            line.push(byte[0]);
        }
        String::from_utf8_lossy(&line).into_owned()
    }
}

impl Driver for FakeDriver {
    fn attach(&self, _: u64, events: Sender<Event>) -> Result<(), Exited> {
        *self.events.lock().expect("mutex poisoned") = Some(events);
        Ok(())
    }

    fn set_paused(&self, _: bool) {}

    fn send(&self, _: u64, command: &str) {
        let words: Vec<&str> = command.split(' ').collect();

        match words.as_slice() {
            ["open", op, servers, ..] => {
                self.connect(servers.trim_start_matches("servers="));
                self.report(op, "open");
            }
            ["send", _, line] => self.write(&line.replace('_', " ")),
            ["report", op, text] => self.report(op, text),
            ["recv", op] => self.report(op, &self.recv()),
            ["send_after", _, ms, line] => self.write_later(line, milliseconds(ms)),
            ["wait", _, ms] => thread::sleep(milliseconds(ms)),
            ["reset", _] => self.reset(),
            _ => panic!("unknown command: {command}"),
        }
    }

    fn detach(&self, _: u64) {}
}

fn milliseconds(text: &str) -> Duration {
    Duration::from_millis(text.parse().expect("a number"))
}

/// How long after its time window an event is still accepted.
const SLACK: Duration = Duration::from_millis(150);

/// A scenario whose request comes late, because 400 ms exceeds the window of 10 ms plus `SLACK`.
/// It still comes within `LATE_EVENT_TIMEOUT`, so it does not count as missing.
const LATE_REQUEST: &str = "node a
                            client a nowait
                            do 1 send_after 400 A
                            +10ms a.x < A";

fn parse_scenario(steps: &str) -> Scenario {
    let text = format!("== it\ncovers Clients\n{steps}");
    let mut scenarios = scenario::parse("test", &text).expect("valid scenario");
    scenarios.pop().expect("one scenario")
}

fn step_count(steps: &str) -> usize {
    parse_scenario(steps).steps.len()
}

fn run(steps: &str) -> Outcome {
    let scenario = parse_scenario(steps);
    let run_id = 1;
    execute(&scenario, &FakeDriver::default(), run_id, SLACK)
}

#[track_caller]
fn assert_passes(steps: &str) {
    let failure = run(steps).failure;
    assert!(failure.is_none(), "{failure:?}");
}

#[track_caller]
fn expect_failure(steps: &str) -> Failure {
    run(steps).failure.expect("scenario should fail")
}

/// Asserts that the scenario fails at its last step, and returns the failure.
#[track_caller]
fn expect_last_step_to_fail(steps: &str) -> Failure {
    let failure = expect_failure(steps);
    assert_eq!(failure.step, step_count(steps) - 1, "{failure:?}");
    failure
}

#[test]
fn matching_scenario_passes() {
    assert_passes(
        "node a
         client a nowait

         # A request matches a range and binds a tag, which the reply uses.
         do 1 send A_k_30_4.9_#7
         a.x < A k 30 4.5..5 #one
         a.x > A k 9 #one

         # The client reads the automatic handshake reply, and then the scenario's reply.
         do 2 recv
         expect 2 H ...
         do 3 recv
         expect 3 A k 9 #one

         # The server notices a reset, and results still arrive after it.
         do 4 reset
         a.x reset by client
         do 5 report done
         expect 5 done

         # Nothing else has happened.
         a accepted 1
         quiet 50ms",
    );
}

#[test]
fn manual_handshake_is_left_to_the_scenario() {
    // The server must forward the handshake, and send no reply of its own before the scenario's.
    assert_passes(
        "node a hello=manual
         client a nowait
         a.x < H 1 id=<id> name=conformance
         a.x > E H - auth no
         do 1 recv
         expect 1 E H - auth no",
    );
}

#[test]
fn unexpected_request_fails() {
    // The second request has another tag, and `#r` is bound to that of the first.
    let failure = expect_last_step_to_fail(
        "node a
         client a nowait
         do 1 send R_k_5_#1
         a.x < R k 5 #r
         do 2 send R_k_5_#2
         a.x < R k 5 #r",
    );

    assert!(!failure.late);
    assert_eq!(failure.reason, "unexpected event: < R k 5 #2");
}

#[test]
fn unexpected_result_fails() {
    let failure = expect_last_step_to_fail(
        "node a
         client a nowait
         do 1 report none
         expect 1 granted *",
    );

    assert_eq!(failure.reason, "unexpected result: none");
}

#[test]
fn early_event_fails() {
    // The request is sent at once. The window is far enough away that even a slow run is early.
    let early = expect_last_step_to_fail(
        "node a
         client a nowait
         do 1 send A
         +60s a.x < A",
    );

    assert!(!early.late);
    assert!(early.reason.starts_with("arrived too early"), "{early:?}");
}

#[test]
fn late_differs_from_missing() {
    let delayed = expect_last_step_to_fail(LATE_REQUEST);
    assert!(delayed.late);
    assert!(
        delayed.reason.starts_with("arrived too late"),
        "{delayed:?}"
    );

    // The client reports a result, but never sends the request.
    let missing = expect_last_step_to_fail(
        "node a
         client a nowait
         do 1 report x
         +10ms a.x < A",
    );
    assert!(!missing.late);
    assert!(
        missing.reason.starts_with("no matching request"),
        "{missing:?}"
    );
}

#[test]
fn only_a_delay_makes_a_failure_inconclusive() {
    const STARVED: bool = true;
    const NOT_STARVED: bool = false;

    // Waiting for an event that never comes is not a delay.
    let missing = run("+10ms expect 1 granted");
    assert!(missing.failure.is_some());
    assert!(!missing.lagged);
    assert!(!missing.is_inconclusive(NOT_STARVED));

    // A late event is a delay even without starvation.
    let late = run(LATE_REQUEST);
    assert!(late.is_inconclusive(NOT_STARVED), "{late:?}");

    // A wrong result needs starvation to explain it, even after a step has lagged. The first step
    // takes 100 ms, which exceeds `LAG_THRESHOLD`.
    let steps = "do 1 wait 100
                 do 2 report none
                 expect 2 granted";
    let wrong = run(steps);
    assert!(wrong.lagged);
    assert!(wrong.is_inconclusive(STARVED));
    assert!(!wrong.is_inconclusive(NOT_STARVED));

    // Starvation does not explain a crash.
    let crashed = Outcome {
        driver_exited: true,
        ..wrong
    };
    assert!(!crashed.is_inconclusive(STARVED));
}

#[test]
fn unconsumed_event_fails() {
    // Waiting for the second request ensures that the first has arrived.
    let steps = "node a
                 client a nowait
                 do 1 send A_k
                 do 2 send R_k
                 a.x <~ R k";
    let failure = expect_failure(steps);

    // The failure comes after the last step.
    assert_eq!(failure.step, step_count(steps));
    assert!(failure.reason.contains("a.x < A k"), "{failure:?}");
}

#[test]
fn closed_listener_refuses_and_reopens() {
    // `FakeDriver` reports a failed connect as the result of operation 1.
    assert_passes(
        "node a listener=closed
         client a nowait
         expect 1 ConnectionRefused",
    );

    // A node that has stopped listening can listen on its port again.
    assert_passes(
        "node a
         node a listener=closed
         client a nowait
         expect 1 ConnectionRefused

         node a listener=open
         client a nowait
         do 2 send A
         a.x < A",
    );
}

#[test]
fn reset_connection_is_counted() {
    assert_passes(
        "node a listener=reset
         client a nowait
         a connects
         a no connect for 50ms
         a accepted 1",
    );

    // Unlike an open listener, this one leaves no connection for a step to use.
    let failure = expect_failure(
        "node a listener=reset
         client a nowait
         a connects
         a.x close",
    );
    assert_eq!(failure.reason, "no connection matches a.x");
}

#[test]
fn automatic_replies_follow_the_rule_for_each_opcode() {
    assert_passes(
        "node a auto=R:stale,A:redirect:{a},K:ignore
         client a nowait
         do 1 recv
         expect 1 H ...

         # A release gets the configured status.
         do 2 send R_k_5_#7
         do 3 recv
         expect 3 R k stale #7

         # An acquire is redirected.
         do 4 send A_k_30_0_#8
         do 5 recv
         expect 5 M A k * #8

         # A renewal is ignored, so the reply to the ping comes next.
         do 6 send K_k_5_30_#9
         do 7 send P
         do 8 recv
         expect 8 P",
    );
}
