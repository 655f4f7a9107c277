//! When the session reports an outage to the application.

use super::*;

#[test]
fn outage_is_reported_only_when_known() {
    let mut h = Harness::new(&["a:1"]);
    assert_eq!(h.session.outage(), None, "the dials have just started");
    h.refuse(0);
    assert_eq!(h.session.outage(), None);

    h.accept_as(1, "standby", "b:1", "a:1");
    h.disconnect(1);
    let outage = h.session.outage().expect("both connections have failed");
    assert_eq!(outage.kind(), &ErrorKind::ConnectionFailed);

    let mut h = Harness::connected(&["a:1"]);
    h.disconnect(0);
    assert_eq!(h.session.outage(), None, "the other connection is healthy");
}

#[test]
fn outage_lasts_from_detection_until_active_node_answers() {
    let mut h = Harness::connected(&["a:1"]);
    h.acquire("k", Wait::Forever);

    h.advance(STALL_AFTER - 1);
    assert_eq!(h.session.outage(), None);
    h.advance(1);
    assert!(h.session.outage().is_some());

    h.advance_alive(MS);
    assert_eq!(h.session.outage(), None);
}
