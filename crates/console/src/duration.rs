//! Durations in flags: `500ms`, `30s`, `5m`, `1h30m`, `2d`, or a plain number in the flag's unit.

use std::ops::{Bound, RangeBounds};
use std::time::Duration;

use clap::builder::ValueParser;
use synod_protocol::cluster::{TimeUnits, parse_ns};

const UNITS: TimeUnits =
    &[("ms", 1e6), ("s", 1e9), ("m", 60e9), ("min", 60e9), ("h", 3_600e9), ("d", 86_400e9)];

/// A duration. A plain number counts seconds.
pub fn parse(text: &str) -> Result<Duration, String> {
    total_ms(text, 1_000).map(Duration::from_millis)
}

/// A duration. A plain number counts minutes.
pub fn parse_minutes(text: &str) -> Result<Duration, String> {
    total_ms(text, 60_000).map(Duration::from_millis)
}

/// A duration as milliseconds, which a plain number counts too.
pub fn parse_ms(text: &str) -> Result<u64, String> {
    total_ms(text, 1)
}

/// Reads a flag that is a `u64` of milliseconds.
pub fn millis(allowed: impl RangeBounds<u64>) -> ValueParser {
    whole("milliseconds", 1, &allowed)
}

/// Reads a flag that is a `u64` of seconds.
pub fn seconds(allowed: impl RangeBounds<u64>) -> ValueParser {
    whole("seconds", 1_000, &allowed)
}

/// Reads a flag that is a `u64` of minutes.
pub fn minutes(allowed: impl RangeBounds<u64>) -> ValueParser {
    whole("minutes", 60_000, &allowed)
}

fn whole(unit: &'static str, unit_ms: u64, allowed: &impl RangeBounds<u64>) -> ValueParser {
    let allowed = (allowed.start_bound().cloned(), allowed.end_bound().cloned());
    ValueParser::new(move |text: &str| {
        let ms = total_ms(text, unit_ms)?;
        match allowed {
            _ if ms.is_multiple_of(unit_ms) && allowed.contains(&(ms / unit_ms)) => Ok(ms / unit_ms),
            (Bound::Included(min), Bound::Included(max)) => {
                Err(format!("expected a whole number of {unit}, from {min} to {max}"))
            }
            (Bound::Included(min), _) => Err(format!("expected a whole number of {unit}, at least {min}")),
            _ => Err(format!("expected a whole number of {unit}")),
        }
    })
}

fn total_ms(text: &str, plain_ms: u64) -> Result<u64, String> {
    let total = parse_ns(text, UNITS, plain_ms as f64 * 1e6).map(|ns| ns / 1e6);
    let total = total.filter(|ms| (0.0..u64::MAX as f64).contains(ms));
    total
        .map(|ms| ms.round() as u64)
        .ok_or_else(|| "expected a duration like 500ms, 30s, 5m, 1h30m or 2d".into())
}
