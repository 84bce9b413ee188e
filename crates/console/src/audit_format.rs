//! Formats the events of the audit log as JSON, even if the other log lines are plain text.

use std::fmt;

use jiff::Timestamp;
use serde_json::Value;
use synod_protocol::request_log::{AUDIT_CLIENT_TARGET, AUDIT_TARGET};
use tracing::field::{Field, Visit};
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

/// A log format that writes audit events as JSON, and passes all other events to the inner format.
pub(crate) struct WithAudit<F>(pub(crate) F);

impl<S, N, F> FormatEvent<S, N> for WithAudit<F>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut line: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let target = event.metadata().target();
        if ![AUDIT_TARGET, AUDIT_CLIENT_TARGET].contains(&target) {
            return self.0.format_event(context, line, event);
        }

        write!(line, r#"{{"target":"{target}","level":"INFO""#)?;
        event.record(&mut JsonFields(line.by_ref()));
        writeln!(line, "}}")
    }
}

/// Appends each field of an event to a JSON object that is already open.
struct JsonFields<'a>(Writer<'a>);

impl JsonFields<'_> {
    fn add(&mut self, name: &str, json: impl fmt::Display) {
        // The writer appends to a `String`, so the write can't fail.
        let _ = write!(self.0, ",\"{name}\":{json}");
    }
}

impl Visit for JsonFields<'_> {
    fn record_u64(&mut self, field: &Field, number: u64) {
        if field.name() != "time_us" {
            return self.add(field.name(), number);
        }

        // `time_us` is the timestamp of the event's slot. It is 0 if the slot isn't known, and
        // below cluster version 3, where slots have no timestamps. Log the local time then.
        let time = match Timestamp::from_microsecond(number as i64) {
            Ok(time) if number > 0 => time,
            _ => Timestamp::now(),
        };
        self.add("timestamp", format_args!("\"{time:.6}\""));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field.name(), value);
    }

    fn record_str(&mut self, field: &Field, text: &str) {
        self.add(field.name(), Value::from(text));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}
