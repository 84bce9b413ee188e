//! Lines as text. The judge writes them flat, without spaces, and with fields in a fixed order, so
//! that `sscanf` can read them. It reads any JSON that has the fields.

use serde_json::Value;

use super::Role;
use crate::trace::{Line, Vote};

/// Above this, JavaScript's numbers aren't exact.
const MAX_NUMBER: u64 = 1 << 52;
/// No schedule makes the log so long.
pub(super) const MAX_SLOT: u64 = 2_000;
/// Characters of a program's text that are shown.
const MAX_SHOWN_CHARS: usize = 300;

/// A program's text, short and without control characters.
pub(super) fn visible(text: &str) -> String {
    if text.len() <= MAX_SHOWN_CHARS && text.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
        return text.into();
    }
    let shown = |letter: char| {
        if "\"'\\".contains(letter) { letter.to_string() } else { letter.escape_debug().to_string() }
    };
    text.chars()
        .take(MAX_SHOWN_CHARS)
        .map(shown)
        .chain(text.chars().nth(MAX_SHOWN_CHARS).map(|_| "…".into()))
        .collect()
}

/// A line for the program. `from` is the acceptor that sends it.
pub(super) fn write(line: &Line, from: u16, is_log: bool) -> String {
    let slot = |slot: &u64| if is_log { format!(r#","slot":{slot}"#) } else { String::new() };
    let fields = match line {
        Line::Start { id, acceptors, state } => {
            format!(r#""start","id":{id},"acceptors":{acceptors},"state":{}"#, Value::from(state.as_str()))
        }
        Line::Propose(value) => format!(r#""propose","value":"{value}""#),
        Line::Append(value) => format!(r#""append","value":"{value}""#),
        Line::Prepare(ballot) => format!(r#""prepare","ballot":{ballot}"#),
        Line::Promise(ballot, votes) if is_log => {
            let votes: Vec<String> =
                votes.iter().map(|vote| format!("{} {} {}", vote.slot, vote.ballot, vote.value)).collect();
            format!(r#""promise","from":{from},"ballot":{ballot},"votes":"{}""#, votes.join(" "))
        }
        Line::Promise(ballot, votes) => {
            let (voted, value) = votes.first().map_or((0, ""), |vote| (vote.ballot, &vote.value));
            format!(r#""promise","from":{from},"ballot":{ballot},"voted":{voted},"value":"{value}""#)
        }
        Line::Accept(Vote { slot: at, ballot, value }) => {
            format!(r#""accept","ballot":{ballot}{},"value":"{value}""#, slot(at))
        }
        Line::Accepted { ballot, slot: at } => {
            format!(r#""accepted","from":{from},"ballot":{ballot}{}"#, slot(at))
        }
        Line::Refuse { ballot, promised } => {
            format!(r#""refuse","from":{from},"ballot":{ballot},"promised":{promised}"#)
        }
        Line::Save(_) | Line::Chosen { .. } => unreachable!("only programs say {line:?}"),
    };
    format!(r#"{{"type":{fields}}}"#)
}

/// A line of the program; nothing for `done`. The error says what is wrong with it.
pub(super) fn read(line: &str, role: Role, is_log: bool) -> Result<Option<Line>, String> {
    let Ok(json @ Value::Object(_)) = serde_json::from_str(line) else {
        return Err("That is not a JSON object on one line. Print your own notes to standard error".into());
    };
    let lacks = |name: &str, what: &str| {
        let is_for_log = !is_log && json.get("votes").is_some();
        format!(
            "That line needs the field \"{name}\" with {what}{}",
            if is_for_log { ", or the judge needs --log" } else { "" }
        )
    };
    let text = |name: &str| json[name].as_str().map(str::to_string).ok_or_else(|| lacks(name, "a string"));
    let number = |name: &str| {
        let number = json[name]
            .as_f64()
            .filter(|number| number.fract() == 0.0 && (0.0..=MAX_NUMBER as f64).contains(number));
        number.map(|number| number as u64).ok_or_else(|| lacks(name, "a whole number from 0 to 2^52"))
    };
    let slot = || match is_log {
        true => number("slot")
            .ok()
            .filter(|slot| (1..=MAX_SLOT).contains(slot))
            .ok_or_else(|| lacks("slot", &format!("a number from 1 to {MAX_SLOT}"))),
        false => Ok(1),
    };
    Ok(Some(match (text("type")?.as_str(), role) {
        ("done", _) => return Ok(None),
        ("save", _) => Line::Save(text("state")?),
        ("promise", Role::Acceptor) if is_log => {
            let votes = votes(&text("votes")?).ok_or_else(|| {
                lacks("votes", "slot, number and value of each accepted proposal: \"1 4 tea 2 3 milk\"")
            });
            Line::Promise(number("ballot")?, votes?)
        }
        ("promise", Role::Acceptor) => match number("voted")? {
            0 => Line::Promise(number("ballot")?, Vec::new()),
            ballot => Line::Promise(number("ballot")?, vec![Vote { slot: 1, ballot, value: text("value")? }]),
        },
        ("accepted", Role::Acceptor) => Line::Accepted { ballot: number("ballot")?, slot: slot()? },
        ("refuse", Role::Acceptor) => {
            Line::Refuse { ballot: number("ballot")?, promised: number("promised")? }
        }
        ("prepare", Role::Proposer) => Line::Prepare(number("ballot")?),
        ("accept", Role::Proposer) => {
            Line::Accept(Vote { ballot: number("ballot")?, slot: slot()?, value: text("value")? })
        }
        ("chosen", Role::Proposer) => Line::Chosen { slot: slot()?, value: text("value")? },
        (_, Role::Acceptor) => {
            return Err("An acceptor prints the types save, promise, accepted, refuse and done".into());
        }
        (_, Role::Proposer) => {
            return Err("A proposer prints the types save, prepare, accept, chosen and done".into());
        }
    }))
}

/// The proposals in a promise, in the order of their slots.
fn votes(text: &str) -> Option<Vec<Vote>> {
    let vote = |words: &[&str]| {
        let [slot, ballot, value] = words else { return None };
        Some(Vote { slot: slot.parse().ok()?, ballot: ballot.parse().ok()?, value: value.to_string() })
    };
    let mut votes: Vec<Vote> =
        text.split_whitespace().collect::<Vec<_>>().chunks(3).map(vote).collect::<Option<_>>()?;
    votes.sort_by_key(|vote| vote.slot);
    Some(votes)
}
