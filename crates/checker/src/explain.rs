//! Describes a violation in one sentence, with a counterexample of as few calls as possible.

use crate::history::{Call, History, Operation, Outcome, Reply};
use crate::partition::{Effect, Item, Key};
use crate::shrink::shrink;
use crate::verdict::{Check, Rejected, Violation};

/// The most writers of a value that are shown besides the calls of the counterexample.
const MAX_WRITERS: usize = 4;

/// Describes a violation of the slot order, which the last of these calls shows.
pub(crate) fn order_violation(window: &[&Operation], why: &str) -> Rejected {
    let last = window.last().expect("a violation has at least one call");
    let mut violation = Violation {
        check: Check::Certificate,
        key: last.key.clone(),
        impossible: format!("{} {}, but {why}", last.describe_call(), last.describe_outcome()),
        window: window.iter().map(|operation| (*operation).clone()).collect(),
        left_out: 0,
    };
    violation.window.sort_by_key(|operation| operation.called_at);
    Rejected::Violation(Box::new(violation))
}

/// Describes a key whose replies no order of its calls explains.
pub(crate) fn describe_violation(
    check: Check,
    history: &History,
    key: &Key<'_>,
    items: &[Item],
) -> Violation {
    let mut minimal = shrink(items);
    minimal.sort_by_key(|item| (item.end, item.start));
    let operations = history.operations();
    let key_calls = || key.numbers.iter().map(|number| &operations[*number]);
    let reader = minimal.iter().rev().find(|item| !matches!(item.effect, Effect::Put(_)));
    let impossible = match reader {
        Some(reader) => {
            let operation = &operations[reader.number];
            let others: Vec<_> = minimal.iter().filter(|item| item.number != reader.number).collect();
            let why = why(check, operations, key_calls(), reader, &others);
            format!("{} {}, but {why}", operation.describe_call(), operation.describe_outcome())
        }
        None => "no order of these calls explains their replies".to_string(),
    };
    let window = window(history, key, &minimal);
    let left_out = key.numbers.len() - window.len();
    Violation { check, key: key.key.clone(), impossible, window, left_out }
}

/// The calls that prove the error, and puts that might have explained the values found.
fn window(history: &History, key: &Key<'_>, minimal: &[Item]) -> Vec<Operation> {
    let operations = history.operations();
    let ended_at = |item: &Item| operations[item.number].returned_at;
    let last = minimal.iter().filter_map(ended_at).max().unwrap_or(u64::MAX);
    let mut window: Vec<usize> = minimal.iter().map(|item| item.number).collect();
    for item in minimal {
        let value = found(&operations[item.number]);
        let found_any = item.effect == Effect::Delete(Some(true));
        let explains = |number: &&usize| {
            let operation = &operations[**number];
            let any = found_any && operation.called_at <= last && matches!(operation.call, Call::Put(_));
            any || writes(operation, value)
        };
        window.extend(key.numbers.iter().rev().filter(explains).take(MAX_WRITERS));
    }
    window.sort_by_key(|number| (operations[*number].called_at, *number));
    window.dedup();
    window.into_iter().map(|number| operations[number].clone()).collect()
}

/// Why this get or delete is wrong, given the other calls that matter.
fn why<'a>(
    check: Check,
    operations: &[Operation],
    key_calls: impl Iterator<Item = &'a Operation>,
    reader: &Item,
    others: &[&Item],
) -> String {
    let operation = &operations[reader.number];
    let value = found(operation);
    let comes_before = match check {
        Check::Search => "ended before it began",
        Check::Certificate => "comes before it",
    };
    let before = |a: &Item, b: &Item| a.end.is_some_and(|end| end < b.start);
    match others {
        [] => why_no_writer(operation, key_calls),
        [write] if before(write, reader) => {
            let undone = if value.is_some() { "no later put wrote that value" } else { "nothing undid it" };
            format!("{} {comes_before}, and {undone}", operations[write.number].describe_call())
        }
        [first, second]
            if before(first, second)
                && before(second, reader)
                && (writes(&operations[first.number], value)
                    || found(&operations[first.number]) == value) =>
        {
            let (second, first) =
                (operations[second.number].describe_call(), operations[first.number].describe_call());
            format!("{second} {comes_before}, {first} before that, and no later put wrote that value")
        }
        _ => "no order of these calls explains that reply".to_string(),
    }
}

/// Why no write explains a reply.
fn why_no_writer<'a>(operation: &Operation, key_calls: impl Iterator<Item = &'a Operation>) -> String {
    let value = found(operation);
    let mut reasons = Vec::new();
    let any_put = |write: &Operation| value.is_none() && matches!(write.call, Call::Put(_));
    for write in key_calls.filter(|write| writes(write, value) || any_put(write)) {
        let why = if write.outcome == Outcome::Failed { "definitely failed" } else { "came later" };
        reasons.push(format!("{} {why}", write.describe_call()));
    }
    match reasons.as_slice() {
        [] => "no write in the history could cause that reply".to_string(),
        minimal if minimal.len() <= MAX_WRITERS => minimal.join(" and "),
        many => format!("all {} writes that could explain it definitely failed or came later", many.len()),
    }
}

/// The value that a get found.
fn found(operation: &Operation) -> Option<&bytes::Bytes> {
    match &operation.outcome {
        Outcome::Ok { reply: Reply::Found(value), .. } => value.as_ref(),
        Outcome::Ok { reply: Reply::Put | Reply::Deleted { .. }, .. }
        | Outcome::Failed
        | Outcome::Unknown => None,
    }
}

/// Whether the call puts this value.
fn writes(operation: &Operation, value: Option<&bytes::Bytes>) -> bool {
    matches!(&operation.call, Call::Put(put) if Some(put) == value)
}
