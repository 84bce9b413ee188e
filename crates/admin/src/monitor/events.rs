//! Derives two things for the dashboard from the recorded activity of each process: the event log,
//! and the intervals in which the cluster had no leader or made no progress.
//!
//! A monitor can't distinguish a crashed process from an unreachable one, so an event only says
//! that the process stopped answering.

use synod_protocol::NodeId;

use super::dashboard::{Activity, ClusterEvent, Gap};
use super::description::duration;
use super::samples::{Period, Samples};
use crate::status::hosts::server_of;
use crate::status::{Assessment, join_names};

/// The maximum number of events. It is large enough that a flapping process doesn't quickly push
/// out the other events.
const MAX_EVENTS: usize = 100;
/// Shorter leaderless intervals aren't reported, because polling can't resolve them.
const MIN_LEADERLESS_MS: u64 = 50;
/// If the same event happens at several processes within this time, it is reported once.
const MERGE_WINDOW_MS: u64 = 500;
/// The cluster counts as stalled once commands have waited this long without any slot being chosen.
/// The time covers several round trips.
const STALLED_MS: u64 = 1_000;

/// An interval, in milliseconds since monitoring began. `until` is `None` while the interval lasts.
#[derive(Clone, Copy, Debug)]
struct Interval {
    since: u64,
    until: Option<u64>,
}

/// An event at some processes. `nodes` is empty if it concerns the whole cluster.
struct Event {
    at: u64,
    nodes: Vec<NodeId>,
    /// The event's sentence without its subject, such as `stopped answering`. It is in the past
    /// tense, so that it fits both `a1` and `a1 and a2`.
    description: String,
}

/// Returns the events, newest first.
pub(super) fn happened(samples: &Samples, now: u64) -> Vec<ClusterEvent> {
    let leaderless = leaderless(samples);
    let mut events = Vec::new();
    for (node, process) in &samples.processes {
        let periods = || process.periods.iter();
        for (at, (before, period)) in periods().zip(periods().skip(1)).enumerate() {
            if before.doing == Activity::Down
                && period.doing == Activity::Leads
                && !has_new_ballot(samples, period)
            {
                continue;
            }
            let next = process.periods.get(at + 2);
            let description = description(before, period, next, &leaderless);
            events.extend(description.map(|description| Event {
                at: period.since,
                nodes: vec![*node],
                description,
            }));
        }
    }

    for Interval { since, until } in stalled(samples) {
        let time = duration(until.unwrap_or(now).saturating_sub(since));
        let description = format!("Nothing was chosen for {time}, with commands pending");
        events.push(Event { at: since, nodes: Vec::new(), description });
    }

    for (at, description) in samples.partitions.events(now) {
        events.push(Event { at, nodes: Vec::new(), description });
    }

    events.sort_by_key(|event| std::cmp::Reverse(event.at));
    let happened =
        merge_simultaneous(events).into_iter().take(MAX_EVENTS).map(|Event { at, nodes, description }| {
            let mut names = Vec::new();

            // If the event affects all roles of a server, name the server instead of the roles. Do
            // so even if the server's proposer isn't in `nodes`. If that proposer was the leader,
            // its event has a different description ("while it led"), and so wasn't merged into
            // this one.
            let is_alike = |role| nodes.contains(&role) || matches!(role, NodeId::Proposer(_));
            for node in &nodes {
                let server =
                    if nodes.len() > 1 { server_of(&samples.cluster, *node, is_alike) } else { None };
                let name = server.unwrap_or_else(|| node.to_string());
                if !names.contains(&name) {
                    names.push(name);
                }
            }
            let sentence = format!("{} {description}.", join_names(&names, "and")).trim_start().to_string();
            ClusterEvent { ago_ms: now.saturating_sub(at), sentence }
        });
    happened.collect()
}

/// Adds the current state of the network to the history of partitions.
pub(super) fn track_partitions(samples: &mut Samples, now: u64) {
    if let Some(facts) = samples.facts() {
        let disruptions = disruptions(samples);
        samples.partitions.observe(now, &Assessment::of(&facts), &disruptions);
    }
}

/// The times at which a running proposer changed its role, or a stall began.
pub(super) fn disruptions(samples: &Samples) -> Vec<u64> {
    let proposers = samples.processes.iter().filter(|(node, _)| matches!(node, NodeId::Proposer(_)));
    let changes =
        proposers.flat_map(|(_, process)| process.periods.iter().zip(process.periods.iter().skip(1)));
    let changes =
        changes.filter(|(before, after)| before.doing != Activity::Down && after.doing != Activity::Down);
    changes.map(|(_, after)| after.since).chain(stalled(samples).iter().map(|stall| stall.since)).collect()
}

/// Whether a proposer's time as the leader, `leading`, is known to have begun with an election. A
/// proposer that answers as the leader after missed polls may instead have led all along.
fn has_new_ballot(samples: &Samples, leading: &Period) -> bool {
    let periods = samples.processes.values().flat_map(|process| &process.periods);
    let earlier =
        Vec::from_iter(periods.filter(|period| period.since < leading.since && period.ballot.is_some()));
    let has_led =
        earlier.iter().any(|period| period.doing == Activity::Leads && period.ballot == leading.ballot);
    !has_led && earlier.iter().any(|period| period.ballot != leading.ballot)
}

/// Merges the same event at several processes, as when a host dies.
fn merge_simultaneous(events: Vec<Event>) -> Vec<Event> {
    let mut joined: Vec<Event> = Vec::new();
    for event in events {
        let near = joined.iter_mut().rev().take_while(|later| later.at - event.at <= MERGE_WINDOW_MS);
        match near.filter(|later| later.description == event.description).last() {
            Some(later) => {
                later.nodes.extend(event.nodes);
                later.nodes.sort();
            }
            None => joined.push(event),
        }
    }
    joined
}

/// Describes the transition from `before` to `period`, if it is worth reporting.
fn description(
    before: &Period,
    period: &Period,
    next: Option<&Period>,
    leaderless: &[Interval],
) -> Option<String> {
    Some(match (before.doing, period.doing) {
        (before, Activity::Down) => {
            let led = if before == Activity::Leads { " while it led" } else { "" };
            let back = next.map(|next| duration(next.since - period.since));
            let back = back.map_or(String::new(), |away| format!(", and came back after {away}"));
            format!("stopped answering{led}{back}")
        }
        (_, Activity::Leads) => {
            let gap = leaderless.iter().find(|interval| interval.until == Some(period.since));
            let gap = gap.map(|interval| duration(period.since - interval.since));
            let gap = gap.map_or(String::new(), |gap| format!(", after {gap} without a leader"));
            format!("was elected at {}{gap}", period.ballot?)
        }
        (Activity::Leads, Activity::Up | Activity::Stands) => "stopped leading".into(),
        (_, Activity::Full) => "stopped voting for lack of disk space".into(),
        (Activity::Full, _) => "resumed voting".into(),
        (Activity::Up, Activity::Behind) => "fell behind".into(),
        (Activity::Behind, Activity::Up) => "caught up".into(),
        (Activity::Down | Activity::Up | Activity::Stands | Activity::Behind, _)
        | (Activity::Leads, Activity::Behind) => {
            return None;
        }
    })
}

/// Returns the leaderless and the stalled intervals, newest first.
pub(super) fn gaps(samples: &Samples, now: u64) -> Vec<Gap> {
    let gap = |words: &str, Interval { since, until }: Interval| Gap {
        from_ms: now.saturating_sub(since),
        to_ms: until.map_or(0, |until| now.saturating_sub(until)),
        words: format!("{words} for {}", duration(until.unwrap_or(now).saturating_sub(since))),
    };
    let leaderless = leaderless(samples).into_iter().map(|interval| gap("no leader", interval));
    let stalled = stalled(samples).into_iter().map(|interval| gap("nothing was chosen", interval));
    let mut gaps: Vec<_> = leaderless.chain(stalled).collect();
    gaps.sort_by_key(|gap| gap.from_ms);
    gaps
}

/// Returns the intervals in which no proposer led.
fn leaderless(samples: &Samples) -> Vec<Interval> {
    let proposers = samples.processes.iter().filter(|(node, _)| matches!(node, NodeId::Proposer(_)));
    let periods: Vec<_> = proposers.map(|(_, process)| &process.periods).collect();

    // The absence of a leader is known only once every proposer has been polled.
    let firsts: Option<Vec<_>> = periods.iter().map(|of_one| Some(of_one.front()?.since)).collect();
    let Some(known) = firsts.and_then(|firsts| firsts.into_iter().max()) else { return Vec::new() };

    // Each period of leadership adds 1 to the number of leaders at its start, and -1 at its end.
    let mut changes: Vec<(u64, i32)> = Vec::new();
    for of_one in periods {
        for (index, period) in of_one.iter().enumerate().filter(|(_, period)| period.doing == Activity::Leads)
        {
            // A proposer is never elected twice with the same ballot. So if the same ballot
            // reappears, usually after missed polls, assume that the proposer has led throughout.
            let resumed = of_one.get(index + 2).filter(|later| later.ballot == period.ballot);
            let end = resumed.or(of_one.get(index + 1)).map(|next| next.since);
            changes.push((period.since.max(known), 1));
            changes.extend(end.map(|end| (end.max(known), -1)));
        }
    }

    // If one leader starts at the moment when another stops, count the start first, so that no gap
    // appears.
    changes.sort_by_key(|(at, change)| (*at, -change));
    let (mut leaders, mut gaps) = (0, vec![Interval { since: known, until: None }]);
    for (at, change) in changes {
        let led = leaders > 0;
        leaders += change;
        match gaps.last_mut() {
            Some(gap) if !led && leaders > 0 => gap.until = Some(at),
            Some(_) | None if led && leaders == 0 => gaps.push(Interval { since: at, until: None }),
            Some(_) | None => {}
        }
    }

    gaps.retain(|gap| gap.until.is_none_or(|until| until - gap.since >= MIN_LEADERLESS_MS));
    if leaders > 0 {
        gaps.retain(|gap| gap.until.is_some());
    }
    gaps
}

/// Returns the intervals in which a leader had pending commands, but no slot was chosen.
fn stalled(samples: &Samples) -> Vec<Interval> {
    let mut gaps: Vec<Interval> = Vec::new();
    let mut since = None;
    for (before, after) in samples.progress.iter().zip(samples.progress.iter().skip(1)) {
        let is_stalled = before.waiting && after.waiting && before.chosen == after.chosen;
        let same_leader = before.ballot == after.ballot;
        if is_stalled && same_leader {
            since.get_or_insert(before.at);
        } else if let Some(since) = since.take() {
            gaps.push(Interval { since, until: Some(before.at) });
        }
    }
    gaps.extend(since.map(|since| Interval { since, until: None }));
    let last = samples.progress.back().map_or(0, |last| last.at);
    gaps.retain(|gap| gap.until.unwrap_or(last) - gap.since >= STALLED_MS);
    gaps
}
