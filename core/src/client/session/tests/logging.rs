//! The `tracing` events that applications see.

use super::*;
use std::fmt::Debug;
use std::sync::mpsc;
use tracing::field::Field;
use tracing::subscriber::NoSubscriber;
use tracing::{Dispatch, Level, Metadata, Subscriber, span};

/// Formats each event of level INFO or above as one line.
struct Recorder(mpsc::Sender<String>);

impl Subscriber for Recorder {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::INFO
    }

    fn event(&self, event: &tracing::Event<'_>) {
        let mut line = event.metadata().level().to_string();
        event
            .record(&mut |field: &Field, value: &dyn Debug| line += &format!(" {field}={value:?}"));
        self.0.send(line).expect("a receiver");
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

#[test]
fn logs_disconnect_failover_and_lost_lock() {
    // With a single dispatcher, tracing disables call sites that other threads reach first.
    let _second = Dispatch::new(NoSubscriber::new());
    let (sender, receiver) = mpsc::channel();
    let _guard = tracing::subscriber::set_default(Recorder(sender));
    let assert_logged = |prefix: &str| {
        let lines: Vec<_> = receiver.try_iter().collect();
        assert!(
            lines.iter().any(|line| line.starts_with(prefix)),
            "{lines:?}"
        );
    };
    let mut h = Harness::new(&["a:1", "b:1"]);
    h.accept_as(0, "active", "a:1", "a:1,b:1");
    h.accept_as(1, "standby", "a:1", "a:1,b:1");
    h.hold("k", 1_000, false);

    h.disconnect(0);
    assert_logged("WARN message=connection lost address=a:1 error=connection reset");
    h.reply(1, "N b:1");
    assert_logged("INFO message=active node changed address=b:1 failover=true");
    h.advance(SECOND);
    assert_logged(r#"WARN message=lock lost key="k" token=100 reason="#);
}
