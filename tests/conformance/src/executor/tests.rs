//! Checks that the executor accepts correct behaviour and detects each kind of failure.

use super::*;
use crate::scenario;
use crate::server::EventKind;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Mutex;
use std::sync::mpsc::Sender;

/// A client with one raw connection. Its commands are `send OP LINE` (with `_` for spaces),
/// `send_after OP MS LINE`, `recv OP`, `report OP TEXT`, `reset OP` and `wait OP MS`.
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

    fn write(&self, line: &str) {
        let stream = self.stream.lock().expect("mutex poisoned");
        let mut stream = stream.as_ref().expect("connected");
        // Some tests reset the connection on purpose.
        let _ = stream.write_all(format!("{line}\n").as_bytes());
    }

    fn recv(&self) -> String {
        let stream = self.stream.lock().expect("mutex poisoned");
        let mut stream = stream.as_ref().expect("connected");

        let mut line = Vec::new();
        let mut byte = [0];
        while stream.read(&mut byte).expect("read reply") == 1 && byte[0] != b'\n' {
            line.push(byte[0]);
        }
        String::from_utf8_lossy(&line).into_owned()
    }
}

impl Driver for FakeDriver {
    fn attach(&self, _: u64, events: Sender<Event>) -> bool {
        *self.events.lock().expect("mutex poisoned") = Some(events);
        true
    }

    fn set_paused(&self, _: bool) {}

    fn send(&self, _: u64, command: &str) {
        let words: Vec<&str> = command.split(' ').collect();

        match words.as_slice() {
            ["open", op, servers, ..] => {
                let address = servers.trim_start_matches("servers=");
                match TcpStream::connect(address) {
                    Ok(stream) => {
                        *self.stream.lock().expect("mutex poisoned") = Some(stream);
                        self.write("H 1 id=0123456789abcdef0123456789abcdef name=conformance");
                    }
                    Err(error) => self.report("1", &format!("{:?}", error.kind())),
                }
                self.report(op, "open");
            }
            ["send", _, line] => self.write(&line.replace('_', " ")),
            ["report", op, text] => self.report(op, text),
            ["recv", op] => self.report(op, &self.recv()),
            ["send_after", _, ms, line] => {
                let stream = self.stream.lock().expect("mutex poisoned");
                let stream = stream.as_ref().expect("connected").try_clone();
                let mut stream = stream.expect("clone socket");
                let time = Duration::from_millis(ms.parse().expect("a number"));
                let line = format!("{line}\n");
                thread::spawn(move || {
                    thread::sleep(time);
                    stream.write_all(line.as_bytes())
                });
            }
            ["wait", _, ms] => thread::sleep(Duration::from_millis(ms.parse().expect("a number"))),
            ["reset", _] => {
                let stream = self.stream.lock().expect("mutex poisoned").take();
                let stream = stream.expect("connected");
                let socket = socket2::SockRef::from(&stream);
                socket
                    .set_linger(Some(Duration::ZERO))
                    .expect("set SO_LINGER");
            }
            _ => {}
        }
    }

    fn detach(&self, _: u64) {}
}

fn outcome(steps: &str) -> Outcome {
    let text = format!("== it\ncovers Clients\n{steps}");
    let scenarios = scenario::parse("test", &text).expect("valid scenario");
    let slack = Duration::from_millis(150);
    execute(&scenarios[0], &FakeDriver::default(), 1, slack)
}

/// Runs the steps and returns the failure, if any, as `(step, reason, late)`.
fn run(steps: &str) -> Option<(usize, String, bool)> {
    let failure = outcome(steps).failure;
    failure.map(|failure| (failure.step, failure.reason, failure.late))
}

fn expect_failure(steps: &str) -> (usize, String, bool) {
    run(steps).expect("scenario should fail")
}

#[test]
fn matching_scenario_passes() {
    let steps = "node a\nclient a nowait\ndo 1 send A_k_30_4.9_#7\na.x < A k 30 4.5..5 #one\na.x > A k 9 #one\n\
                 do 2 recv\nexpect 2 H ...\ndo 3 recv\nexpect 3 A k 9 #one\ndo 4 reset\na.x reset by client\n\
                 do 5 report done\nexpect 5 done\na accepted 1\nquiet 50ms";
    assert_eq!(run(steps), None);
}

#[test]
fn manual_handshake() {
    let steps = "node a hello=manual\nclient a nowait\na.x < H 1 id=<id> name=conformance\na.x > E H - auth no\n\
                 do 1 recv\nexpect 1 E H - auth no";
    assert_eq!(run(steps), None);
}

#[test]
fn unexpected_request_fails() {
    let setup = "node a\nclient a nowait\ndo 1 send R_k_5_#1\na.x < R k 5 #r\ndo 2 send R_k_5_#2\n";
    let (step, reason, late) = expect_failure(&format!("{setup}a.x < R k 5 #r"));
    assert_eq!((step, late), (5, false));
    assert_eq!(reason, "unexpected event: < R k 5 #2");
}

#[test]
fn unexpected_result_fails() {
    let (step, reason, _) =
        expect_failure("node a\nclient a nowait\ndo 1 report none\nexpect 1 granted *");
    assert_eq!(step, 3);
    assert_eq!(reason, "unexpected result: none");
}

#[test]
fn early_event_fails() {
    let (step, reason, late) = expect_failure("node a\nclient a nowait\ndo 1 send A\n+60s a.x < A");
    assert_eq!((step, late), (3, false));
    assert!(reason.starts_with("arrived too early"), "{reason}");
}

#[test]
fn late_differs_from_missing() {
    let (step, reason, late) =
        expect_failure("node a\nclient a nowait\ndo 1 send_after 400 A\n+10ms a.x < A");
    assert_eq!((step, late), (3, true));
    assert!(reason.starts_with("arrived too late"), "{reason}");
    let (step, reason, late) =
        expect_failure("node a\nclient a nowait\ndo 1 report x\n+10ms a.x < A");
    assert_eq!((step, late), (3, false));
    assert!(reason.starts_with("no matching request"), "{reason}");
}

#[test]
fn only_a_delay_makes_a_failure_inconclusive() {
    let missing = outcome("+10ms expect 1 granted");
    assert!(missing.failure.is_some() && !missing.lagged);
    assert!(!missing.is_inconclusive(false));

    let mut wrong = outcome("do 1 wait 100\ndo 2 report none\nexpect 2 granted");
    assert!(wrong.lagged && wrong.is_inconclusive(true));
    wrong.driver_exited = true;
    assert!(!wrong.is_inconclusive(true));
}

#[test]
fn unconsumed_event_fails() {
    // Waiting for the second request ensures that the first has arrived.
    let (step, reason, _) =
        expect_failure("node a\nclient a nowait\ndo 1 send A_k\ndo 2 send R_k\na.x <~ R k");
    assert_eq!(step, 5);
    assert!(reason.contains("a.x < A k"), "{reason}");
}

#[test]
fn closed_listener_refuses_and_reopens() {
    assert_eq!(
        run("node a listener=closed\nclient a nowait\nexpect 1 ConnectionRefused"),
        None
    );
    let again = "node a\nnode a listener=closed\nnode a listener=open\nclient a nowait\ndo 2 send A\na.x < A";
    assert_eq!(run(again), None);
}

#[test]
fn reset_connection_is_counted() {
    assert_eq!(
        run(
            "node a listener=reset\nclient a nowait\na connects\na no connect for 50ms\na accepted 1"
        ),
        None
    );
}

#[test]
fn automatic_replies() {
    let steps = "node a auto=R:stale,A:redirect:{a},K:ignore\nclient a nowait\ndo 1 recv\nexpect 1 H ...\n\
                 do 2 send R_k_5_#7\ndo 3 recv\nexpect 3 R k stale #7\ndo 4 send A_k_30_0_#8\ndo 5 recv\n\
                 expect 5 M A k * #8\ndo 6 send K_k_5_30_#9\ndo 7 send P\ndo 8 recv\nexpect 8 P";
    assert_eq!(run(steps), None);
}
