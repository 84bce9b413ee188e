//! Turns protocol messages into phrases for the report of the *judge*, which tests a student's
//! Paxos implementation. A `Line` is one message that the student's program reads or prints. The
//! phrases use the terms of "Paxos Made Simple".

use super::json::visible;
use crate::play::{NO_OP, join_with_and};
use crate::trace::{Line, NOTHING, Vote};

/// How many items of a long list are shown at each of its ends.
const SHOWN_AT_EACH_END: usize = 4;

/// A phrase such as ` for slot 2`. It is empty unless `is_log`, which means that the program
/// implements a log of slots (Multi-Paxos).
pub(super) fn slot(slot: u64, is_log: bool) -> String {
    if is_log { format!(" for slot {slot}") } else { String::new() }
}

/// Formats a value. The value is quoted unless it consists of letters and digits.
pub(super) fn value(value: &str) -> String {
    match value {
        NOTHING => NO_OP.into(),
        _ if !value.is_empty() && value.chars().all(char::is_alphanumeric) => visible(value),
        _ => format!("\"{}\"", visible(value)),
    }
}

/// A phrase such as `proposal 3 (tea) for slot 2`.
pub(super) fn proposal(vote: &Vote, is_log: bool) -> String {
    format!("proposal {} ({}){}", vote.ballot, value(&vote.value), slot(vote.slot, is_log))
}

/// Shortens `items[first..]`, if it is long, by replacing its middle with one item such as "5
/// more". The function `more` creates that item from the number of omitted items.
pub(super) fn abridge<T>(items: &mut Vec<T>, first: usize, more: impl FnOnce(usize) -> T) {
    let middle = first + SHOWN_AT_EACH_END..items.len().saturating_sub(SHOWN_AT_EACH_END);
    if middle.len() > 1 {
        let more = more(middle.len());
        items.splice(middle, [more]);
    }
}

fn list(items: impl Iterator<Item = String>) -> String {
    join_with_and(abridged(items))
}

fn abridged(items: impl Iterator<Item = String>) -> Vec<String> {
    let mut items: Vec<String> = items.collect();
    abridge(&mut items, 0, |count| format!("{count} more"));
    items
}

/// The phrase for the last of `lines`, or `None` if there are no lines.
pub(super) fn last_of(lines: &[Line], is_log: bool) -> Option<String> {
    abridged(lines.iter().map(|it| line(it, is_log))).pop()
}

/// A phrase such as `prepare 3`, or `promise 4 with proposal 3 (tea)`.
pub(super) fn line(line: &Line, is_log: bool) -> String {
    match line {
        Line::Start { .. } => "start".into(),
        Line::Save(_) => "save".into(),
        Line::Propose(value) => format!("propose {value}"),
        Line::Append(value) => format!("append {value}"),
        Line::Prepare(ballot) => format!("prepare {ballot}"),
        Line::Promise(ballot, votes) if votes.is_empty() => format!("promise {ballot} with no proposal"),
        Line::Promise(ballot, votes) => {
            format!("promise {ballot} with {}", list(votes.iter().map(|it| proposal(it, is_log))))
        }
        Line::Accept(it) => format!("accept {} ({}){}", it.ballot, value(&it.value), slot(it.slot, is_log)),
        Line::Accepted { ballot, slot: at } => format!("accepted {ballot}{}", slot(*at, is_log)),
        Line::Refuse { ballot, promised } => format!("refuse {ballot} (promised {promised})"),
        Line::Chosen { slot: at, value: it } => format!("chosen ({}){}", value(it), slot(*at, is_log)),
    }
}

pub(super) fn lines(lines: &[Line], is_log: bool) -> String {
    if lines.is_empty() { "silence".into() } else { list(lines.iter().map(|it| line(it, is_log))) }
}
