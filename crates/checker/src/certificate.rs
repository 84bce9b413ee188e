//! The certificate check, which trusts the slots in replies: their order must explain every reply.
//!
//! 1. The order must agree with real time, across keys: a call that was answered before another
//!    began can't come after it. A write has the position of its slot. A get comes after the writes of
//!    the slot at which it was answered, and before those of the next slot.
//! 2. Gets of one key at one slot must find the same value.
//! 3. Each key is replayed in that order; writes of one slot in the order in which they were
//!    called. Usually that explains every reply, and the check is done.
//! 4. Otherwise the search (`backtracking`) gets the key, with slots as times. Real time then
//!    counts only
//!    between writes of one slot, since replies don't give their order in the slot. The search
//!    also orders calls of unknown outcome, which carry no slot. Such a write never comes before a
//!    call that was answered before it was called, and never between two gets of one slot.

use std::collections::BTreeMap;

use crate::explain::order_violation;
use crate::history::{Call, History, Operation};
use crate::partition::{ABSENT, Effect, Item, Key, split};
use crate::search::{DEFAULT_BOUND, check_key};
use crate::verdict::{Check, Rejected, Stats};

/// Checks that the order given by the slots in replies explains every reply and agrees with real
/// time.
///
/// Every answered call must carry its slot.
pub fn certificate(history: &History) -> Result<Stats, Rejected> {
    let positions = positions(history)?;
    let min_positions = check_real_time(history, &positions)?;
    let keys = split(history);
    let mut stats = Stats::of(history, keys.len());
    for key in &keys {
        let items = key.items(history, |number, operation| match positions[number] {
            Some(position) if operation.call == Call::Get => ((position, 0), (position, u64::MAX)),
            Some(position) => {
                ((position, operation.called_at), (position, operation.returned_at.unwrap_or(u64::MAX)))
            }
            None => ((min_positions[number], operation.called_at), (u64::MAX, u64::MAX)),
        });
        let items = dedup_gets(history, key, items)?;
        if !replay_succeeds(&items) {
            check_key(Check::Certificate, history, key, &items, (&mut stats, DEFAULT_BOUND))?;
        }
    }
    Ok(stats)
}

/// The position of each answered call in the order: writes of slot 1, gets at slot 1, writes of
/// slot 2, and so on.
fn positions(history: &History) -> Result<Vec<Option<u64>>, Rejected> {
    let position = |operation: &Operation| match (operation.is_ok(), operation.slot()) {
        (true, None) => Err(order_violation(&[operation], "the reply has no slot number")),
        (true, Some(slot)) if operation.call != Call::Get => Ok(Some(slot.saturating_mul(2))),
        (true, Some(slot)) => Ok(Some(slot.saturating_mul(2).saturating_add(1))),
        (false, _) => Ok(None),
    };
    history.operations().iter().map(position).collect()
}

/// Checks the order against real time. Returns, for each call, the lowest position that a write may
/// have if it begins at the same time.
fn check_real_time(history: &History, positions: &[Option<u64>]) -> Result<Vec<u64>, Rejected> {
    let operations = history.operations();
    // At the same time, invocations sort before responses, so two calls that only touch overlap.
    let mut events = Vec::with_capacity(2 * operations.len());
    for (number, operation) in operations.iter().enumerate() {
        events.push((operation.called_at, false, number));
        if let (Some(returned_at), true) = (operation.returned_at, operation.is_ok()) {
            events.push((returned_at, true, number));
        }
    }
    events.sort_unstable();
    let mut min_positions = vec![0; operations.len()];
    let mut highest: Option<(u64, usize)> = None;
    for (_, answered, number) in events {
        if answered {
            highest = highest.max(positions[number].map(|position| (position, number)));
            continue;
        }
        let Some((position, before)) = highest else { continue };
        min_positions[number] = position.next_multiple_of(2);
        let late = positions[number].is_some_and(|own| own < position);
        if late {
            let pair = [&operations[before], &operations[number]];
            return Err(order_violation(
                &pair,
                "its slot orders it before a call that had already returned when it began",
            ));
        }
    }
    Ok(min_positions)
}

/// Keeps one get for each slot at which the key was read. All gets of one slot must find the same
/// value.
fn dedup_gets(history: &History, key: &Key<'_>, items: Vec<Item>) -> Result<Vec<Item>, Rejected> {
    let mut first: BTreeMap<u64, Item> = BTreeMap::new();
    let mut kept = Vec::with_capacity(items.len());
    for item in items {
        let (Effect::Get(_), (position, _)) = (item.effect, item.start) else {
            kept.push(item);
            continue;
        };
        let other = *first.entry(position).or_insert(item);
        if other.number == item.number {
            kept.push(item);
        } else if other.effect != item.effect {
            let pair = [&history.operations()[other.number], &history.operations()[item.number]];
            let mut violation =
                order_violation(&pair, "another get at the same slot found a different value");
            if let Rejected::Violation(violation) = &mut violation {
                violation.left_out = key.numbers.len() - pair.len();
            }
            return Err(violation);
        }
    }
    Ok(kept)
}

/// Whether the items explain every reply when they are replayed in the order of their positions and
/// invocations.
fn replay_succeeds(items: &[Item]) -> bool {
    let mut order: Vec<&Item> = items.iter().filter(|item| item.end.is_some()).collect();
    order.sort_by_key(|item| item.start);
    let mut value = ABSENT;
    order.into_iter().all(|item| {
        let is_possible_with = item.effect.is_possible_with(value);
        value = item.effect.value_after();
        is_possible_with
    })
}
