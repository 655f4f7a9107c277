//! Moves the `tracing` events of a server's threads to the log thread, so that a subscriber that
//! blocks cannot stop an event loop.

use crate::worker;
use std::fmt;
use tracing::field::{Field, Value, Visit, display};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{Interest, NoSubscriber};
use tracing::{Dispatch, Event, Metadata, Subscriber, dispatcher};

/// The most fields that are forwarded per event. No event of the server or of openraft has as many.
const MAX_FIELDS: usize = 32;

/// Returns a dispatcher that passes events to the current subscriber, on the log thread. Returns
/// `None` if there is no subscriber.
pub(super) fn deferred() -> Option<Dispatch> {
    let subscriber = dispatcher::get_default(Dispatch::clone);
    (!subscriber.is::<NoSubscriber>()).then(|| Dispatch::new(Deferred(subscriber)))
}

/// Forwards events to the wrapped subscriber on the log thread. Spans are disabled.
struct Deferred(Dispatch);

impl Subscriber for Deferred {
    fn register_callsite(&self, _: &'static Metadata<'static>) -> Interest {
        Interest::sometimes()
    }

    /// `tracing` enables the most verbose level that any subscriber in the process asks for. Asking
    /// for none leaves that choice to the wrapped subscriber, which gives its own hint.
    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::OFF)
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && self.0.enabled(metadata)
    }

    fn event(&self, event: &Event<'_>) {
        let subscriber = self.0.clone();
        let metadata = event.metadata();
        let mut fields = OwnedFields::default();
        event.record(&mut fields);

        worker::log(move || {
            dispatcher::with_default(&subscriber, || {
                let count = worker::take_dropped_logs();
                if count > 0 {
                    tracing::error!(count, "log lines were dropped");
                }
                fields.emit(metadata, &subscriber);
            });
        });
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

/// A copy of an event's fields that can be sent to another thread.
#[derive(Default)]
struct OwnedFields(Vec<(Field, Box<dyn Value + Send>)>);

impl OwnedFields {
    fn push(&mut self, field: &Field, value: impl Value + Send + 'static) {
        self.0.push((field.clone(), Box::new(value)));
    }

    /// Rebuilds the event and passes it to `subscriber`.
    fn emit(&self, metadata: &'static Metadata<'static>, subscriber: &Dispatch) {
        let Some((first, _)) = self.0.first() else {
            return;
        };

        // A value set can be built only from an array, whose unused entries have no value.
        let mut values = [(first, None::<&dyn Value>); MAX_FIELDS];
        for (entry, (field, value)) in values.iter_mut().zip(&self.0) {
            *entry = (field, Some(&**value));
        }

        // `enabled` has already run on the server's thread. It must run again on this one, because
        // per-layer filters pass their verdict from `enabled` to `event` in a thread-local.
        if subscriber.enabled(metadata) {
            subscriber.event(&Event::new(metadata, &metadata.fields().value_set(&values)));
        }
    }
}

impl Visit for OwnedFields {
    fn record_i64(&mut self, field: &Field, value: i64) {
        self.push(field, value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.push(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.push(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.push(field, value);
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.push(field, value.to_owned());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.push(field, display(format!("{value:?}")));
    }
}
