//! The check that trusts the slots in replies: does the order that they tell explain every reply?
//!
//! 1. The order must agree with real time, across keys: a call that was answered before another
//!    began can't come after it. A write has the place of its slot. A get comes after the writes of
//!    the slot at which it was answered, and before those of the next slot.
//! 2. Gets of one key at one slot must find the same value.
//! 3. Each key is replayed in that order; writes of one slot in the order in which they were
//!    called. Usually that explains every reply, and the check is done.
//! 4. Otherwise the search (`order`) gets the key, with slots as times. Real time then counts only
//!    between writes of one slot, since replies don't tell their places in the slot. The search
//!    also places calls of unknown outcome, which carry no slot. Such a write never comes before a
//!    call that was answered before it was called, and never between two gets of one slot.

use std::collections::BTreeMap;

use crate::explain::wrong_order;
use crate::history::{Call, History, Operation};
use crate::keys::{ABSENT, Effect, Item, Key, split};
use crate::search::{DEFAULT_BOUND, decide};
use crate::verdict::{Check, Rejected, Stats};

/// Checks that the order told by replies' slots explains every reply and agrees with real time.
///
/// Every answered call must carry its slot.
pub fn certificate(history: &History) -> Result<Stats, Rejected> {
    let places = places(history)?;
    let floors = keeps_to_real_time(history, &places)?;
    let keys = split(history);
    let mut stats = Stats::of(history, keys.len());
    for key in &keys {
        let items = key.items(history, |number, operation| match places[number] {
            Some(place) if operation.call == Call::Get => ((place, 0), (place, u64::MAX)),
            Some(place) => ((place, operation.called_at), (place, operation.returned_at.unwrap_or(u64::MAX))),
            None => ((floors[number], operation.called_at), (u64::MAX, u64::MAX)),
        });
        let items = one_get_a_slot(history, key, items)?;
        if !replays(&items) {
            decide(Check::Certificate, history, key, &items, (&mut stats, DEFAULT_BOUND))?;
        }
    }
    Ok(stats)
}

/// The place of each answered call in the order: writes of slot 1, gets at slot 1, writes of slot
/// 2, ...
fn places(history: &History) -> Result<Vec<Option<u64>>, Rejected> {
    let place = |operation: &Operation| match (operation.is_ok(), operation.slot()) {
        (true, None) => Err(wrong_order(&[operation], "it was answered without a slot")),
        (true, Some(slot)) if operation.call != Call::Get => Ok(Some(slot.saturating_mul(2))),
        (true, Some(slot)) => Ok(Some(slot.saturating_mul(2).saturating_add(1))),
        (false, _) => Ok(None),
    };
    history.operations().iter().map(place).collect()
}

/// Checks the order against real time. Returns for each call the lowest place that a write called
/// then may have.
fn keeps_to_real_time(history: &History, places: &[Option<u64>]) -> Result<Vec<u64>, Rejected> {
    let operations = history.operations();
    // At the same moment, begins come before answers: two calls that only touch overlap.
    let mut events = Vec::with_capacity(2 * operations.len());
    for (number, operation) in operations.iter().enumerate() {
        events.push((operation.called_at, false, number));
        if let (Some(returned_at), true) = (operation.returned_at, operation.is_ok()) {
            events.push((returned_at, true, number));
        }
    }
    events.sort_unstable();
    let mut floors = vec![0; operations.len()];
    let mut highest: Option<(u64, usize)> = None;
    for (_, answered, number) in events {
        if answered {
            highest = highest.max(places[number].map(|place| (place, number)));
            continue;
        }
        let Some((place, before)) = highest else { continue };
        floors[number] = place.next_multiple_of(2);
        let late = places[number].is_some_and(|own| own < place);
        if late {
            let pair = [&operations[before], &operations[number]];
            return Err(wrong_order(&pair, "it comes before a call that was answered before it began"));
        }
    }
    Ok(floors)
}

/// Keeps one get for each slot at which the key was read. A slot's gets must find the same.
fn one_get_a_slot(history: &History, key: &Key<'_>, items: Vec<Item>) -> Result<Vec<Item>, Rejected> {
    let mut first: BTreeMap<u64, Item> = BTreeMap::new();
    let mut kept = Vec::with_capacity(items.len());
    for item in items {
        let (Effect::Get(_), (place, _)) = (item.effect, item.start) else {
            kept.push(item);
            continue;
        };
        let other = *first.entry(place).or_insert(item);
        if other.number == item.number {
            kept.push(item);
        } else if other.effect != item.effect {
            let pair = [&history.operations()[other.number], &history.operations()[item.number]];
            let mut violation = wrong_order(&pair, "another get at the same slot found something else");
            if let Rejected::Violation(violation) = &mut violation {
                violation.left_out = key.numbers.len() - pair.len();
            }
            return Err(violation);
        }
    }
    Ok(kept)
}

/// Whether the items, replayed in order of place and call, explain every reply.
fn replays(items: &[Item]) -> bool {
    let mut order: Vec<&Item> = items.iter().filter(|item| item.end.is_some()).collect();
    order.sort_by_key(|item| item.start);
    let mut value = ABSENT;
    order.into_iter().all(|item| {
        let fits = item.effect.fits(value);
        value = item.effect.leaves();
        fits
    })
}
