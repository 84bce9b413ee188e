//! Parses the durations in settings and flags. They use Go's syntax, such as `1m30s`, as in etcd.

use std::time::Duration;

use serde::de::{Deserialize, Deserializer, Error};

/// The spellings of durations: each unit, with its nanoseconds.
pub type TimeUnits = &'static [(&'static str, f64)];

/// As in Go, microseconds may also be written with the micro sign or the Greek letter mu.
const GO_UNITS: TimeUnits = &[
    ("ns", 1.0),
    ("us", 1e3),
    ("\u{b5}s", 1e3),
    ("\u{3bc}s", 1e3),
    ("ms", 1e6),
    ("s", 1e9),
    ("m", 60e9),
    ("h", 3_600e9),
];

/// Parses numbers that each have one of the `units`, such as `1m30s`, or a single number that
/// counts `plain_ns`. Returns the nanoseconds.
pub fn parse_ns(text: &str, units: TimeUnits, plain_ns: f64) -> Option<f64> {
    let is_digit = |letter: char| letter.is_ascii_digit() || letter == '.';
    if text.chars().all(is_digit) {
        return Some(text.parse::<f64>().ok()? * plain_ns);
    }

    let mut rest = text;
    let mut sum = 0.0;
    while !rest.is_empty() {
        let (number, after) = rest.split_at(rest.find(|letter| !is_digit(letter))?);
        let (unit, after) = after.split_at(after.find(is_digit).unwrap_or(after.len()));
        let (_, unit_ns) = units.iter().find(|(name, _)| *name == unit.trim())?;
        sum += number.parse::<f64>().ok()? * unit_ns;
        rest = after;
    }
    Some(sum)
}

/// Parses a duration in Go's syntax. A number without a unit means nanoseconds, and the empty text
/// means zero.
///
/// # Errors
/// If the text is in none of these forms.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let ns = if text.is_empty() { Some(0.0) } else { parse_ns(text, GO_UNITS, 1.0) };
    let ns = ns.ok_or_else(|| format!("{text:?} isn't a duration like 500ms, 5s or 1m30s"))?;
    Ok(Duration::from_nanos(ns as u64))
}

/// Parses the delay before an action that can be disabled. The text is a duration or a number of
/// seconds. `off` and the empty text give `None`.
///
/// # Errors
/// If the text is in none of these forms. A plain 0 is refused, because it could mean "immediately"
/// or "never".
pub fn parse_delay(text: &str) -> Result<Option<Duration>, String> {
    let text = text.trim();
    if ["", "off"].contains(&text) {
        return Ok(None);
    }

    let delay = match text.parse::<u32>() {
        Ok(0) => return Err("0 is ambiguous: write 0s for no delay, or off".into()),
        Ok(seconds) => Some(Duration::from_secs(seconds.into())),
        Err(_) if text.ends_with(char::is_alphabetic) => parse_duration(text).ok(),
        Err(_) => None,
    };
    delay.map(Some).ok_or_else(|| format!("{text:?} is neither off nor a duration like 30s, 10m or 1h"))
}

pub(super) fn deserialize_delay<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
    let value = toml::Value::deserialize(from)?;
    parse_delay(value.as_str().unwrap_or(&value.to_string())).map_err(D::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn microseconds_have_all_of_gos_spellings() {
        for text in ["1ms500us", "1ms500\u{b5}s", "1ms500\u{3bc}s", "1500000"] {
            assert_eq!(parse_duration(text), Ok(Duration::from_micros(1_500)), "a spelling is refused");
        }
        assert!(parse_duration("500\u{b5}").is_err());
        assert_eq!(parse_duration(""), Ok(Duration::ZERO), "earlier releases accept the empty text");
    }
}
