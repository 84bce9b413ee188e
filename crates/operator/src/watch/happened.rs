//! What happened, in sentences: read from what each process did.
//!
//! From outside nobody can tell a killed process from one that can't be reached, so no sentence
//! says more than that it stopped answering.

use super::history::{History, Stretch};
use super::scene::{Doing, Gap, Happened};
use super::words::{duration, listed};
use synod_protocol::NodeId;

/// Sentences, at most: a process that comes and goes all the time doesn't hide the rest for long.
const SENTENCES: usize = 100;
/// A shorter time without a leader isn't told: the questions don't see that exactly.
const SHORTEST_MS: u64 = 50;
/// What happened to several processes within this time is told in one sentence.
const AT_ONCE_MS: u64 = 500;
/// How long nothing may be chosen while commands wait, before it is told: some round trips.
const STALLED_MS: u64 = 1_000;

/// A time without something, in milliseconds since the watch began; without an end if it goes on.
#[derive(Clone, Copy, Debug)]
struct Without {
    since: u64,
    until: Option<u64>,
}

/// Something that happened to processes; to none if it is about the whole cluster.
struct Event {
    at: u64,
    nodes: Vec<NodeId>,
    /// In the past tense, so that it is right for one and for several: `stopped answering`.
    did: String,
}

/// What happened, newest first.
pub(super) fn happened(history: &History, now: u64) -> Vec<Happened> {
    let leaderless = leaderless(history);
    let mut events = Vec::new();
    for (node, past) in &history.processes {
        let stretches = || past.stretches.iter();
        for (at, (before, stretch)) in stretches().zip(stretches().skip(1)).enumerate() {
            let next = past.stretches.get(at + 2);
            let did = did(before, stretch, next, &leaderless);
            events.extend(did.map(|did| Event { at: stretch.since, nodes: vec![*node], did }));
        }
    }
    for Without { since, until } in stalled(history) {
        let time = duration(until.unwrap_or(now).saturating_sub(since));
        let did = format!("Nothing was chosen for {time}, though commands waited");
        events.push(Event { at: since, nodes: Vec::new(), did });
    }
    events.sort_by_key(|event| std::cmp::Reverse(event.at));
    let happened = together(events).into_iter().take(SENTENCES).map(|Event { at, nodes, did }| {
        let names: Vec<_> = nodes.iter().map(NodeId::to_string).collect();
        let sentence = format!("{} {did}.", listed(&names, "and")).trim_start().to_string();
        Happened { ago_ms: now.saturating_sub(at), sentence }
    });
    happened.collect()
}

/// Joins what happened to several processes at once, as when a host dies.
fn together(events: Vec<Event>) -> Vec<Event> {
    let mut joined: Vec<Event> = Vec::new();
    for event in events {
        let near = joined.iter_mut().rev().take_while(|later| later.at - event.at <= AT_ONCE_MS);
        match near.filter(|later| later.did == event.did).last() {
            Some(later) => {
                later.nodes.extend(event.nodes);
                later.nodes.sort();
            }
            None => joined.push(event),
        }
    }
    joined
}

/// What a process did in the moment in which `stretch` began.
fn did(
    before: &Stretch,
    stretch: &Stretch,
    next: Option<&Stretch>,
    leaderless: &[Without],
) -> Option<String> {
    Some(match (before.doing, stretch.doing) {
        (before, Doing::Down) => {
            let led = if before == Doing::Leads { " while it led" } else { "" };
            let back = next.map(|next| duration(next.since - stretch.since));
            let back = back.map_or(String::new(), |away| format!(", and came back after {away}"));
            format!("stopped answering{led}{back}")
        }
        (_, Doing::Leads) => {
            let gap = leaderless.iter().find(|without| without.until == Some(stretch.since));
            let gap = gap.map(|without| duration(stretch.since - without.since));
            let gap = gap.map_or(String::new(), |gap| format!(", after {gap} without a leader"));
            format!("was elected at {}{gap}", stretch.ballot?)
        }
        (Doing::Leads, Doing::Up | Doing::Stands) => "stopped leading".into(),
        (_, Doing::Full) => "stopped voting for lack of disk space".into(),
        (Doing::Full, _) => "went on voting".into(),
        (Doing::Up, Doing::Behind) => "fell behind".into(),
        (Doing::Behind, Doing::Up) => "caught up".into(),
        (Doing::Down | Doing::Up | Doing::Stands | Doing::Behind, _) | (Doing::Leads, Doing::Behind) => {
            return None;
        }
    })
}

/// When the cluster did less than it should, newest first.
pub(super) fn gaps(history: &History, now: u64) -> Vec<Gap> {
    let gap = |words: &str, Without { since, until }: Without| Gap {
        from_ms: now.saturating_sub(since),
        to_ms: until.map_or(0, |until| now.saturating_sub(until)),
        words: format!("{words} for {}", duration(until.unwrap_or(now).saturating_sub(since))),
    };
    let leaderless = leaderless(history).into_iter().map(|without| gap("nobody led", without));
    let stalled = stalled(history).into_iter().map(|without| gap("nothing was chosen", without));
    let mut gaps: Vec<_> = leaderless.chain(stalled).collect();
    gaps.sort_by_key(|gap| gap.from_ms);
    gaps
}

/// When no proposer led.
fn leaderless(history: &History) -> Vec<Without> {
    let proposers = history.processes.iter().filter(|(node, _)| matches!(node, NodeId::Proposer(_)));
    let stretches: Vec<_> = proposers.map(|(_, past)| &past.stretches).collect();
    // Until each has been heard, or is known to be down, nobody can say that none leads.
    let firsts: Option<Vec<_>> = stretches.iter().map(|of_one| Some(of_one.front()?.since)).collect();
    let Some(known) = firsts.and_then(|firsts| firsts.into_iter().max()) else { return Vec::new() };
    let mut changes: Vec<(u64, i32)> = Vec::new();
    for of_one in stretches {
        let ends = of_one.iter().skip(1).map(|next| Some(next.since)).chain([None]);
        for (stretch, end) in of_one.iter().zip(ends).filter(|(stretch, _)| stretch.doing == Doing::Leads) {
            changes.push((stretch.since.max(known), 1));
            changes.extend(end.map(|end| (end.max(known), -1)));
        }
    }
    // At the same moment the new leader comes first.
    changes.sort_by_key(|(at, change)| (*at, -change));
    let (mut leaders, mut gaps) = (0, vec![Without { since: known, until: None }]);
    for (at, change) in changes {
        let led = leaders > 0;
        leaders += change;
        match gaps.last_mut() {
            Some(gap) if !led && leaders > 0 => gap.until = Some(at),
            Some(_) | None if led && leaders == 0 => gaps.push(Without { since: at, until: None }),
            Some(_) | None => {}
        }
    }
    gaps.retain(|gap| gap.until.is_none_or(|until| until - gap.since >= SHORTEST_MS));
    if leaders > 0 {
        gaps.retain(|gap| gap.until.is_some());
    }
    gaps
}

/// When a leader had commands that waited, and none was chosen.
fn stalled(history: &History) -> Vec<Without> {
    let mut gaps: Vec<Without> = Vec::new();
    let mut since = None;
    for (before, after) in history.progress.iter().zip(history.progress.iter().skip(1)) {
        let stands = before.waiting && after.waiting && before.chosen == after.chosen;
        let same_leader = before.ballot == after.ballot;
        if stands && same_leader {
            since.get_or_insert(before.at);
        } else if let Some(since) = since.take() {
            gaps.push(Without { since, until: Some(before.at) });
        }
    }
    gaps.extend(since.map(|since| Without { since, until: None }));
    let last = history.progress.back().map_or(0, |last| last.at);
    gaps.retain(|gap| gap.until.unwrap_or(last) - gap.since >= STALLED_MS);
    gaps
}
