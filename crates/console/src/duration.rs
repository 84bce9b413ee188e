//! Durations in flags: `500ms`, `30s`, `5m`, `1h30m`, `2d`, or a plain number in the flag's unit.

use std::ops::{Bound, RangeBounds};
use std::time::Duration;

use clap::builder::ValueParser;

/// Each unit, with its milliseconds.
const UNITS: [(&str, u64); 6] =
    [("ms", 1), ("s", 1_000), ("m", 60_000), ("min", 60_000), ("h", 3_600_000), ("d", 86_400_000)];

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
    let total = text.parse::<f64>().ok().map(|plain| plain * plain_ms as f64).or_else(|| sum_ms(text));
    let total = total.filter(|ms| (0.0..u64::MAX as f64).contains(ms));
    total
        .map(|ms| ms.round() as u64)
        .ok_or_else(|| "expected a duration like 500ms, 30s, 5m, 1h30m or 2d".into())
}

/// The sum of numbers that each have a unit.
fn sum_ms(mut text: &str) -> Option<f64> {
    let is_digit = |letter: char| letter.is_ascii_digit() || letter == '.';
    let mut sum = 0.0;
    loop {
        let (number, rest) = text.split_at(text.find(|letter| !is_digit(letter))?);
        let (unit, rest) = rest.split_at(rest.find(is_digit).unwrap_or(rest.len()));
        let (_, unit_ms) = UNITS.iter().find(|(name, _)| *name == unit.trim())?;
        sum += number.parse::<f64>().ok()? * *unit_ms as f64;
        if rest.is_empty() {
            return Some(sum);
        }
        text = rest;
    }
}
