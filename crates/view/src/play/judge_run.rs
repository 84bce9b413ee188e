//! A run of the judge on the board. It shows what processes have said, even what they then forgot.

use std::collections::BTreeSet;

use super::client::NO_OP;
use super::envelope::Fate;
use super::moment::{Deed, Mark, Moment};
use super::picture::{Arrow, Cell, Lane, Picture, Run, Voted};
use crate::trace::{Line, NOTHING, Trace, Visit, Vote};

/// A step is this wide on the lanes: a question arrives, and then its answer.
const WIDE: f64 = 1.6;

fn end_of(step: usize) -> f64 {
    step as f64 * WIDE
}

fn middle_of(step: usize) -> f64 {
    end_of(step) - WIDE / 2.0
}

/// What the board calls a value of the judge's lines.
fn name(value: &str) -> String {
    if value == NOTHING { NO_OP } else { value }.into()
}

fn arrow(from: &str, to: &str, line: &Line, sent: f64, end: Option<f64>) -> Arrow {
    let ballot = line.ballot();
    let (kind, text) = match line {
        Line::Prepare(_) => ("promise", format!("prepare {ballot}")),
        Line::Promise(_, votes) => match &votes[..] {
            [vote] => ("promise", format!("promise {ballot} ({}: {})", vote.ballot, name(&vote.value))),
            _ => ("promise", format!("promise {ballot}")),
        },
        Line::Accept(vote) => ("vote", format!("accept {ballot}: {}", name(&vote.value))),
        Line::Refuse { promised, .. } => ("vote", format!("refuse: promised {promised}")),
        _ => ("vote", format!("accepted {ballot}")),
    };
    let (asks, fate) = (from.starts_with('p'), end.map(|_| Fate::Arrived));
    Arrow {
        from: from.into(),
        to: to.into(),
        sent,
        end,
        fate,
        kind,
        asks,
        ballot: Some(ballot.to_string()),
        text,
        order: None,
        names_slots: false,
        arrives: None,
    }
}

fn arrows(visit: &Visit, step: usize) -> Vec<Arrow> {
    let (proposer, acceptor) = (format!("p{}", visit.proposer), format!("a{}", visit.acceptor));
    let arrived = (visit.arrived <= step).then(|| middle_of(visit.arrived));
    let mut arrows = vec![arrow(&proposer, &acceptor, &visit.question, end_of(visit.sent), arrived)];
    if let (Some(answer), Some(sent)) = (&visit.answer, arrived) {
        if let Line::Refuse { .. } = answer {
            arrows[0].fate = Some(Fate::Refused);
        }
        let ends = visit.heard.iter().map(|delivered| (*delivered <= step).then(|| end_of(*delivered)));
        let ends = ends.chain(visit.heard.is_empty().then_some(None));
        arrows.extend(ends.map(|end| arrow(&acceptor, &proposer, answer, sent, end)));
    }
    arrows
}

fn lane(trace: &Trace, id: String, step: usize, slots: &[u64]) -> Lane {
    let own =
        trace.visits.iter().filter(|visit| visit.arrived <= step && format!("a{}", visit.acceptor) == id);
    let (mut promises, mut highest) = (Vec::new(), 0);
    for visit in own.clone() {
        if let Some(Line::Promise(ballot, _) | Line::Accepted { ballot, .. }) = visit.answer
            && ballot > highest
        {
            highest = ballot;
            promises.push((middle_of(visit.arrived), Some(ballot.to_string())));
        }
    }
    let cell = |slot: &u64| {
        let vote = own.clone().filter_map(Visit::vote).rfind(|vote| vote.slot == *slot)?;
        Some(Cell { at: 0.0, value: name(&vote.value), ballot: Some(vote.ballot.to_string()) })
    };
    let whose = if id == trace.you { "**your program**" } else { "Synod’s" };
    let crashes = trace.crashes.iter().filter(|at| **at <= step && id == trace.you);
    Lane {
        group: if id.starts_with('p') { "proposers" } else { "acceptors" },
        says: if highest == 0 { whose.into() } else { format!("{whose}\nhas promised {highest}") },
        state: "up",
        can: Vec::new(),
        promises,
        leads: Vec::new(),
        gone: crashes.map(|at| (end_of(*at) + 0.2, Some(end_of(*at) + 0.7))).collect(),
        cells: slots.iter().map(cell).collect(),
        id,
    }
}

/// The board after so many steps.
pub(super) fn draw(trace: &Trace, step: usize) -> Result<Run, String> {
    let is_known =
        |visit: &Visit| (1..=2).contains(&visit.proposer) && (1..=trace.acceptors).contains(&visit.acceptor);
    if !(1..=7).contains(&trace.acceptors) || !trace.visits.iter().all(is_known) {
        return Err("this recorded run is corrupt; run `synod-view judge --show` again".into());
    }
    let slots: BTreeSet<u64> =
        trace.visits.iter().filter_map(Visit::vote).map(|vote| vote.slot).chain([1]).collect();
    // Mistakes in long logs show at their end.
    let slots: Vec<u64> = slots.iter().copied().skip(slots.len().saturating_sub(4)).collect();
    let ballots: BTreeSet<u64> = trace.visits.iter().map(|visit| visit.question.ballot()).collect();
    let ids = ["p1".into(), "p2".into()].into_iter().chain((1..=trace.acceptors).map(|id| format!("a{id}")));
    let voted = |visit: &Visit| {
        let Vote { ballot, value, .. } = visit.vote().filter(|_| visit.arrived <= step)?.clone();
        Some(Voted {
            acceptor: format!("a{}", visit.acceptor),
            at: middle_of(visit.arrived),
            ballot: ballot.to_string(),
            value: name(&value),
        })
    };
    let picture = Picture {
        at: end_of(step),
        ballots: ballots.iter().map(u64::to_string).collect(),
        lanes: ids.map(|id| lane(trace, id, step, &slots)).collect(),
        envelopes: trace
            .visits
            .iter()
            .filter(|visit| visit.sent <= step)
            .flat_map(|visit| arrows(visit, step))
            .collect(),
        votes: trace.visits.iter().filter_map(voted).collect(),
        slots,
        race: None,
        next: None,
    };
    let narrate = |(what, step): (&String, usize)| Moment {
        who: trace.you.clone(),
        what: what.clone(),
        why: trace.lines_at(step).collect::<Vec<_>>().join("\n"),
        mark: match trace.crashes.contains(&step) {
            _ if step == trace.steps.len() => Mark::Broken,
            true => Mark::Fault,
            false => Mark::Plain,
        },
        ballot: None,
        deed: Deed::Other,
    };
    Ok(Run {
        title: trace.mistake.clone(),
        narrated: trace.steps.iter().zip(1..).map(narrate).collect(),
        picture,
    })
}
