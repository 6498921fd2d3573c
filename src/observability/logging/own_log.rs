//! A `tracing` layer that passes clusterd's own log to the collector.

use std::fmt::{self, Write};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};

use jiff::Timestamp;
use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id};
use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

use super::entry::{Fields, Level, MESSAGE_BYTES_MAX, MODULE_FIELD, unix_nanos};
use super::inbox::{Inbox, NewEntry};
use crate::stdx::log_targets;

/// How much is kept from the start of the process until a collector runs, which may be never.
const STARTUP_BYTES_MAX: usize = 64 * 1024;
const QUEUE_BYTES_MAX: usize = 1024 * 1024;

pub(super) static INBOX: LazyLock<Inbox> = LazyLock::new(Inbox::default);
/// Whether a collector empties [`INBOX`].
pub(super) static IS_COLLECTED: AtomicBool = AtomicBool::new(false);

/// Returns the layer. It gets the events that pass the subscriber's filter.
pub(crate) fn layer<S: Subscriber + for<'a> LookupSpan<'a>>() -> impl Layer<S> {
    OwnLogLayer
}

struct OwnLogLayer;

/// The message of an event, and the other values of an event or span as ` name=value`.
#[derive(Default)]
struct Values {
    message: String,
    pairs: String,
}

impl Visit for Values {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        // Writing to a string cannot fail.
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name if name.starts_with("log.") => Ok(()),
            name => write!(self.pairs, " {name}={value:?}"),
        };
    }
}

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for OwnLogLayer {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let mut values = Values::default();
        attributes.record(&mut values);
        if let Some(span) = context.span(id) {
            span.extensions_mut().replace(values);
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let is_collected = IS_COLLECTED.load(Ordering::Relaxed);
        if INBOX.bytes() >= if is_collected { QUEUE_BYTES_MAX } else { STARTUP_BYTES_MAX } {
            return INBOX.count_dropped();
        }

        let mut values = Values::default();
        event.record(&mut values);
        let mut message = values.message + &values.pairs;

        for span in context.event_scope(event).into_iter().flatten() {
            if let Some(values) = span.extensions().get::<Values>() {
                let _ = write!(message, " {}{{{}}}", span.name(), values.pairs.trim_start());
            }
        }
        while message.len() > MESSAGE_BYTES_MAX {
            message.pop();
        }

        let metadata = event.metadata();
        INBOX.push(NewEntry {
            time: unix_nanos(Timestamp::now()),
            level: Level::parse(metadata.level().as_str()).unwrap_or_default(),
            fields: Fields::new([(MODULE_FIELD, &*log_targets::shown(metadata.target()))]),
            message,
            position: None,
        });
    }
}
