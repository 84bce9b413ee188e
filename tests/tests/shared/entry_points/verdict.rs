//! Whether the calls of all entry points are linearizable, over all keys together (I9, I18, I19).
//!
//! The cluster's changes are taken for the order, and checked too: each revision must be the work
//! of exactly one call. Each call gets the earliest revision that explains its answer and lies
//! behind all calls that had ended when it began. If there is any order, this finds one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use super::calls::{Answer, Call, Change, Entry, Unanswered};

/// A number that is higher than each earlier one. Unlike a paused clock, it orders all events.
pub(super) fn now() -> u64 {
    static LAST: AtomicU64 = AtomicU64::new(0);
    LAST.fetch_add(1, Ordering::SeqCst)
}

#[derive(Debug)]
pub(super) struct Made {
    pub(super) entry_point: &'static str,
    pub(super) call: Call,
    pub(super) began: u64,
    pub(super) ended: u64,
    pub(super) answer: Result<Answer, Unanswered>,
}

type State = BTreeMap<String, Entry>;

/// The keys at each revision.
struct History(Vec<State>);

/// `changes` are those of the calls' keys, up to the newest revision.
pub(super) fn judge(mut calls: Vec<Made>, changes: &[Change]) -> Result<(), String> {
    let history = History::of(changes)?;
    let mut unexplained = BTreeSet::from_iter(changes.iter().map(|change| change.revision));
    let (mut placed, mut unknown) = (Vec::<(u64, u64)>::new(), Vec::new());
    calls.sort_by_key(|made| made.began);
    for Made { entry_point, call, began, ended, answer } in &calls {
        let earliest = placed.iter().filter(|(ended, _)| ended < began).map(|(_, at)| *at).max().unwrap_or(0);
        let Ok(answer) = answer else {
            unknown.extend((*answer == Err(Unanswered::Unknown)).then_some((call, earliest)));
            continue;
        };
        let at = match answer.changed {
            Some(at) => Some(at).filter(|at| {
                *at > earliest
                    && unexplained.remove(at)
                    && history.makes(call, *at)
                    && history.shows(call, answer, *at)
            }),
            None => (earliest..history.0.len() as u64)
                .find(|at| history.shows(call, answer, *at) && history.after(call, *at) == *history.at(*at)),
        };
        let wrong = || {
            format!(
                "I9: not linearizable: after revision {earliest}, a {entry_point} answers {call:?} with {answer:?}"
            )
        };
        placed.push((*ended, at.ok_or_else(wrong)?));
    }
    for at in unexplained {
        let writer = unknown.iter().position(|(call, earliest)| *earliest < at && history.makes(call, at));
        unknown.remove(writer.ok_or_else(|| {
            let other = calls.iter().find(|made| history.makes(&made.call, at));
            format!("S9: revision {at} repeats a call, or is one that was said to have failed: {other:?}")
        })?);
    }
    Ok(())
}

fn set(state: &mut State, key: &str, value: &str, modified: u64) {
    let (created, version) = state.get(key).map_or((modified, 1), |old| (old.created, old.version + 1));
    state.insert(key.into(), Entry { key: key.into(), value: value.into(), created, modified, version });
}

impl History {
    fn of(changes: &[Change]) -> Result<History, String> {
        let mut states = vec![State::new()];
        for change in changes {
            let (at, last) = (change.revision as usize, states[states.len() - 1].clone());
            if at + 1 < states.len()
                || last.get(&change.key).map(|entry| &entry.value) != change.before.as_ref()
            {
                return Err(format!("D18: {change:?} doesn't follow the change before it"));
            }
            states.resize(at + 1, last);
            match &change.after {
                Some(value) => set(&mut states[at], &change.key, value, change.revision),
                None => _ = states[at].remove(&change.key),
            }
        }
        Ok(History(states))
    }

    fn at(&self, revision: u64) -> &State {
        &self.0[revision as usize]
    }

    /// What a call makes of the keys at a revision.
    fn after(&self, call: &Call, revision: u64) -> State {
        let mut state = self.at(revision).clone();
        match call {
            Call::Put(key, value) => set(&mut state, key, value, revision + 1),
            Call::Delete(key) => _ = state.remove(key),
            Call::Txn { key, below, value, clear, .. }
                if state.get(key).map_or(0, |entry| entry.version) < *below =>
            {
                state.retain(|key, _| !clear.contains(key));
                set(&mut state, key, value, revision + 1);
            }
            Call::Txn { .. } | Call::Get(_) | Call::List { .. } | Call::Count(_) => {}
        }
        state
    }

    fn makes(&self, call: &Call, revision: u64) -> bool {
        self.after(call, revision - 1) == *self.at(revision)
    }

    /// Whether the answer has what the call reads at a revision.
    fn shows(&self, call: &Call, answer: &Answer, revision: u64) -> bool {
        let (keys, limit, reverse, at) = match call.clone() {
            Call::Put(key, _) | Call::Delete(key) | Call::Get(key) => {
                (key.clone()..key + "\0", None, false, None)
            }
            Call::Txn { read: keys, .. } | Call::Count(keys) => (keys, None, false, None),
            Call::List { keys, limit, reverse, at } => (keys, limit, reverse, at),
        };
        let mut all = Vec::from_iter(self.at(at.unwrap_or(revision)).range(keys).map(|(_, entry)| entry));
        if reverse {
            all.reverse();
        }
        answer.as_of.is_none_or(|as_of| as_of == revision)
            && answer.count.is_none_or(|count| count == all.len() as u64)
            && answer
                .found
                .as_ref()
                .is_none_or(|found| found.iter().eq(all.into_iter().take(limit.unwrap_or(usize::MAX))))
    }
}

#[test]
fn old_reads_and_writes_that_are_lost_repeated_or_disowned_are_found() {
    let is_right = |put, times: u64, count, read_at| {
        let made =
            |call, answer, at: u64| Made { entry_point: "test", call, began: at, ended: at + 2, answer };
        let counted = Ok(Answer { count: Some(count), ..Answer::default() });
        let calls = vec![
            made(Call::Put("k".into(), "v".into()), put, 5),
            made(Call::Count("k".into().."l".into()), counted, read_at),
        ];
        let change = |revision| Change {
            revision,
            key: "k".into(),
            before: (revision > 1).then(|| "v".into()),
            after: Some("v".into()),
        };
        judge(calls, &Vec::from_iter((1..=times).map(change))).is_ok()
    };
    let done = || Ok(Answer { changed: Some(1), ..Answer::default() });
    assert!(
        is_right(done(), 1, 1, 9) && is_right(done(), 1, 0, 6) && is_right(Err(Unanswered::Unknown), 1, 0, 9)
    );
    assert!(!is_right(done(), 1, 0, 9), "old");
    assert!(!is_right(done(), 1, 1, 0), "read before it was written");
    assert!(!is_right(done(), 0, 0, 0), "lost");
    assert!(!is_right(Err(Unanswered::Unknown), 2, 1, 9), "repeated");
    assert!(!is_right(Err(Unanswered::Failed), 1, 1, 9), "disowned");
}
