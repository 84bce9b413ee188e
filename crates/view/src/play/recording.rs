//! A minute of a real cluster, as moments to step through: the same picture as a sandbox's, but
//! nothing in it can be changed.
//!
//! Times in the picture are numbers of moments, from 1: the page cuts it off at the moment that it
//! shows. Only the facts are saved ([`LastMinute`]): opening the file makes the picture anew.

mod elections;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use synod_admin::explain::{LastMinute, MINUTE_US, Outage, RecordedMessage};
use synod_protocol::trace::explain::{Explanation, explain};
use synod_protocol::trace::summary::MessageSummary;
use synod_protocol::{Ballot, NodeId, Slot};

use super::envelope::Fate;
use super::labels::label;
use super::moment::{Mark, Moment, names};
use super::picture::{Arrow, Cell, Lane, Picture, Voted, asks, ballot_of, group_of, kind_of};
use super::sandbox::narration::{PROPOSER_RESTARTS, elected_with};
use elections::elections;

/// Changes whenever older files can't be read any more.
const FORMAT: u32 = 1;

/// A saved minute.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    synod_recording: u32,
    minute: LastMinute,
}

/// What the page steps through.
#[derive(Debug, Serialize)]
pub(crate) struct Recording {
    /// What to save. Its numbers are too large for the page, which keeps it as text.
    file: String,
    #[serde(rename = "told")]
    narrated: Vec<Moment>,
    /// The number of the first moment at which a process stops, from 1.
    first_stop: Option<f64>,
    /// When each moment was, in milliseconds since the minute began.
    at_ms: Vec<i64>,
    /// What is said of each process, and from which moment on.
    says: BTreeMap<String, Vec<(f64, String)>>,
    picture: Picture,
}

/// An event that becomes one moment.
enum Event {
    Leads { who: NodeId, ballot: Ballot, promised: Vec<NodeId> },
    Says { from: NodeId, to: Vec<NodeId>, brief: MessageSummary },
    Stops(NodeId),
    Starts(NodeId),
}

/// All events of a minute in order, each with its time.
struct Script<'a> {
    minute: &'a LastMinute,
    events: Vec<(i64, Event)>,
}

/// Opens a saved minute, or says why that can't be.
pub(crate) fn open(file: &[u8]) -> Result<Recording, String> {
    let file: File = serde_json::from_slice(file).map_err(|error| {
        format!("This file isn't a saved minute of Synod, or it is corrupt. Save the minute again. ({error})")
    })?;
    if file.synod_recording != FORMAT {
        return Err("Another release of Synod saved this minute. Open it with that release.".to_string());
    }
    if !file.minute.nodes.iter().any(|node| matches!(node, NodeId::Acceptor(_))) {
        return Err("This file is corrupt: it names no acceptors. Save the minute again.".to_string());
    }
    Ok(Recording::new(&file.minute))
}

/// Explains a message to several nodes. The released [`explain`] takes one, so all their names take
/// the place of the first one's.
fn explain_broadcast(from: NodeId, to: &[NodeId], summary: MessageSummary) -> Explanation {
    let said = explain(from, to[0], summary, "");
    let all = format!(" {} ", names(BTreeSet::from_iter(to.iter().copied())));
    Explanation::new(said.what.replacen(&format!(" {} ", to[0]), &all, 1), said.why)
}

impl Recording {
    pub(crate) fn new(minute: &LastMinute) -> Recording {
        let file = File { synod_recording: FORMAT, minute: minute.clone() };
        let script = Script::new(minute);
        let (picture, says) = script.picture();
        Recording {
            file: serde_json::to_string(&file).expect("a minute is plain data"),
            narrated: (0..script.events.len()).map(|index| script.narrate(index)).collect(),
            first_stop: script.find(|event| matches!(event, Event::Stops(_))),
            at_ms: script.events.iter().map(|(us, _)| us.saturating_add(MINUTE_US) / 1_000).collect(),
            says,
            picture,
        }
    }
}

impl Script<'_> {
    fn new(minute: &LastMinute) -> Script<'_> {
        let mut events: Vec<(i64, Event)> = Vec::new();
        for RecordedMessage { from, to, brief, sent_us, .. } in recent(minute) {
            let known = events.iter_mut().find_map(|(at, event)| match event {
                Event::Says { from: first, to, brief: same }
                    if (&*first, &*same) == (from, brief)
                        && (ballot_of(*brief).is_some() || at == sent_us) =>
                {
                    Some(to)
                }
                _ => None,
            });
            match known {
                Some(others) if others.contains(to) => {}
                Some(others) => others.push(*to),
                None => events.push((*sent_us, Event::Says { from: *from, to: vec![*to], brief: *brief })),
            }
        }
        for Outage { who, from_us, to_us } in &minute.gone {
            events.push((*from_us, Event::Stops(*who)));
            events.extend(to_us.map(|us| (us, Event::Starts(*who))));
        }
        events.extend(elections(minute));
        events.retain(|(us, _)| *us >= -MINUTE_US);
        events.sort_by_key(|(us, event)| (*us, matches!(event, Event::Says { .. })));
        Script { minute, events }
    }

    /// The number of the first event that is so, from 1.
    fn find(&self, is_it: impl Fn(&Event) -> bool) -> Option<f64> {
        self.events.iter().position(|(_, event)| is_it(event)).map(|index| index as f64 + 1.0)
    }

    /// The number of the message's moment. Commands name nothing: only their time distinguishes
    /// them.
    fn sent(&self, message: &RecordedMessage) -> f64 {
        let RecordedMessage { from, brief, sent_us, .. } = message;
        let is_it = |(at, event): &(i64, Event)| {
            matches!(event, Event::Says { from: who, brief: said, .. } if (who, said) == (from, brief))
                && (ballot_of(*brief).is_some() || at == sent_us)
        };
        self.events.iter().position(is_it).map_or(0.0, |index| index as f64 + 1.0)
    }

    /// The first moment at that time or later: 0 before the minute, none after its last moment.
    fn number(&self, us: i64) -> Option<f64> {
        let before = self.events.partition_point(|(at, _)| *at < us);
        if us < -MINUTE_US { Some(0.0) } else { (before < self.events.len()).then_some(before as f64 + 1.0) }
    }

    fn narrate(&self, index: usize) -> Moment {
        match &self.events[index].1 {
            Event::Leads { who, ballot, promised } => {
                Moment::new(*who, Mark::Ballot, elected_with(promised, *who)).at(*ballot)
            }
            Event::Stops(who) => {
                let why = "The others can't know whether it is dead, slow or cut off. They go on without it.";
                Moment::new(*who, Mark::Fault, Explanation::new(format!("{who} stops answering."), why))
            }
            Event::Starts(who) => {
                let why = match who {
                    NodeId::Acceptor(_) => "It reads its promise and its accepted proposals from its disk.",
                    NodeId::Proposer(_) => PROPOSER_RESTARTS,
                    NodeId::Learner(_) | NodeId::Client(_) => "It asks the others for what it missed.",
                };
                Moment::new(*who, Mark::Plain, Explanation::new(format!("{who} starts again."), why))
            }
            Event::Says { from, to, brief } => {
                let mut said = explain_broadcast(*from, to, *brief);
                match brief {
                    MessageSummary::Prepare { ballot } => Moment::new(*from, Mark::Ballot, said).at(*ballot),
                    MessageSummary::Nack { .. }
                    | MessageSummary::Refused { .. }
                    | MessageSummary::Full { .. } => Moment::new(*from, Mark::Fault, said),
                    MessageSummary::Accepted { .. }
                        if self.votes_before(index, brief) + 1 == self.minute.votes =>
                    {
                        said.why = "With that, a quorum has accepted one proposal: its value is chosen, \
                                    though nobody knows it yet."
                            .to_string();
                        Moment::new(*from, Mark::Chosen, said)
                    }
                    _ => Moment::new(*from, Mark::Plain, said),
                }
            }
        }
    }

    fn votes_before(&self, index: usize, vote: &MessageSummary) -> usize {
        let is_it = |event: &Event| matches!(event, Event::Says { brief, .. } if brief == vote);
        self.events[..index].iter().filter(|(_, event)| is_it(event)).count()
    }

    fn picture(&self) -> (Picture, BTreeMap<String, Vec<(f64, String)>>) {
        let messages = || recent(self.minute);
        let slots: BTreeSet<Slot> = messages().filter_map(|message| slot_of(message.brief)).collect();
        let mut nodes: BTreeSet<NodeId> = self.minute.nodes.iter().copied().collect();
        nodes.extend(messages().flat_map(|message| [message.from, message.to]));
        nodes.extend(self.minute.gone.iter().map(|gone| gone.who));
        let mut nodes: Vec<NodeId> = nodes.into_iter().collect();
        let groups = ["clients", "proposers", "acceptors", "learners"];
        nodes.sort_by_key(|node| groups.iter().position(|group| *group == group_of(*node)));
        let ballots: BTreeSet<Ballot> =
            self.minute.messages.iter().filter_map(|it| ballot_of(it.brief)).collect();
        let (lanes, says) = nodes.iter().map(|node| self.lane(*node, &slots)).unzip::<_, _, Vec<_>, Vec<_>>();
        let vote = |message: &RecordedMessage| match message.brief {
            MessageSummary::Accepted { ballot, slots } => Some(Voted {
                acceptor: message.from.to_string(),
                at: self.sent(message),
                ballot: ballot.to_string(),
                value: slots.to_string(),
            }),
            _ => None,
        };
        let picture = Picture {
            at: self.events.len() as f64,
            ballots: ballots.iter().map(ToString::to_string).collect(),
            lanes,
            envelopes: messages().map(|message| self.draw(message)).collect(),
            votes: messages().filter_map(vote).collect(),
            slots: slots.iter().map(|slot| slot.0).collect(),
            race: None,
            next: None,
        };
        (picture, nodes.iter().map(ToString::to_string).zip(says).collect())
    }

    fn draw(&self, message: &RecordedMessage) -> Arrow {
        let RecordedMessage { from, to, brief, arrived_us, is_lost, .. } = *message;
        let sent = self.sent(message);
        let end = arrived_us.map_or(Some(sent), |us| self.number(us)).map(|end| end.max(sent + 1.0));
        let refuses = |answer: &RecordedMessage| match answer.brief {
            MessageSummary::Nack { ballot, .. } => {
                (answer.from, answer.to, Some(ballot)) == (to, from, ballot_of(brief))
            }
            _ => false,
        };
        let fate = match is_lost {
            true => Fate::Lost,
            false if recent(self.minute).any(refuses) => Fate::Refused,
            false => Fate::Arrived,
        };
        let values = slot_of(brief).map_or("commands".to_string(), |slot| format!("slot {slot}"));
        Arrow {
            from: from.to_string(),
            to: to.to_string(),
            sent,
            end,
            fate: end.map(|_| fate),
            kind: kind_of(brief),
            asks: asks(brief),
            ballot: ballot_of(brief).map(|ballot| ballot.to_string()),
            text: match brief {
                MessageSummary::Promise { .. } => label(brief, ""),
                MessageSummary::Replies { .. } => "answer".to_string(),
                _ => label(brief, &values),
            },
            order: matches!(brief, MessageSummary::Propose).then_some(values),
            names_slots: false,
            arrives: None,
        }
    }

    /// A process's lane, and what is said of it.
    fn lane(&self, node: NodeId, slots: &BTreeSet<Slot>) -> (Lane, Vec<(f64, String)>) {
        let (promises, leads) = (self.promises(node), self.leads(node));
        let gone = self.minute.gone.iter().filter(|gone| gone.who == node);
        let gone: Vec<(f64, Option<f64>)> = gone
            .filter_map(|gone| Some((self.number(gone.from_us)?, gone.to_us.and_then(|us| self.number(us)))))
            .collect();
        let mut says: Vec<(f64, String)> = Vec::new();
        match node {
            NodeId::Client(_) => says.push((0.0, "stands for **all clients**".to_string())),
            NodeId::Proposer(_) => says.push((0.0, "watches".to_string())),
            NodeId::Acceptor(_) | NodeId::Learner(_) => {}
        }
        for (at, ballot) in &promises {
            says.extend(ballot.as_ref().map(|ballot| (*at, format!("refuses below **{ballot}**"))));
        }
        for (from, to, _) in &leads {
            says.push((*from, "**believes it leads**".to_string()));
            says.extend(to.map(|to| (to, "watches".to_string())));
        }
        for (index, (_, event)) in self.events.iter().enumerate() {
            if matches!(event, Event::Says { from, brief: MessageSummary::Prepare { .. }, .. } if *from == node)
            {
                says.push((index as f64 + 1.0, "**in Phase 1**".to_string()));
            }
        }
        let cells: Vec<Option<Cell>> = slots.iter().map(|slot| self.cell(node, *slot)).collect();
        if let NodeId::Learner(_) = node {
            let known = slots.iter().zip(&cells);
            says.extend(
                known.filter_map(|(slot, cell)| Some((cell.as_ref()?.at, format!("knows slot **{slot}**")))),
            );
        }
        for (from, to) in &gone {
            says.push((*from, "**doesn't answer**".to_string()));
            says.extend(to.map(|to| (to, "has started again".to_string())));
        }
        says.sort_by(|one, other| one.0.total_cmp(&other.0));
        let (id, group) = (node.to_string(), group_of(node));
        let lane = Lane {
            id,
            group,
            says: String::new(),
            state: "up",
            can: Vec::new(),
            promises,
            leads,
            gone,
            cells,
        };
        (lane, says)
    }

    /// What an acceptor has promised. A vote counts as a promise too.
    fn promises(&self, node: NodeId) -> Vec<(f64, Option<String>)> {
        let (mut promises, mut highest) = (Vec::new(), Ballot::NONE);
        for message in self.minute.messages.iter().filter(|message| message.from == node) {
            let (MessageSummary::Promise { ballot, .. } | MessageSummary::Accepted { ballot, .. }) =
                message.brief
            else {
                continue;
            };
            if ballot > highest {
                let is_old = highest.is_none() && matches!(message.brief, MessageSummary::Accepted { .. });
                promises.push((if is_old { 0.0 } else { self.sent(message) }, Some(ballot.to_string())));
                highest = ballot;
            }
        }
        promises
    }

    /// When a proposer believed that it leads, as far as its messages show.
    fn leads(&self, node: NodeId) -> Vec<(f64, Option<f64>, String)> {
        let begun = self.begun();
        let own = begun.iter().filter(|(ballot, _)| NodeId::Proposer(ballot.proposer) == node);
        let span = |(ballot, from): (&Ballot, &f64)| {
            let ends = self.events.iter().enumerate().filter(|(_, (_, event))| match event {
                Event::Stops(who) => *who == node,
                Event::Says { from, brief: MessageSummary::Prepare { .. }, .. } => *from == node,
                Event::Says { to, brief: MessageSummary::Nack { ballot: refused, .. }, .. } => {
                    to.contains(&node) && refused == ballot
                }
                Event::Says { .. } | Event::Leads { .. } | Event::Starts(_) => false,
            });
            let end = ends.map(|(index, _)| index as f64 + 1.0).find(|end| end > from);
            let next = begun.iter().find(|(other, _)| *other > ballot).map(|(_, next)| *next);
            (*from, end.or(next), ballot.to_string())
        };
        own.map(span).filter(|(from, to, _)| to.is_none_or(|to| to > *from)).collect()
    }

    /// The moments at which leaders began; 0 if that was before the minute.
    fn begun(&self) -> BTreeMap<Ballot, f64> {
        let mut begun = BTreeMap::new();
        let older = self.minute.messages.iter().filter(|message| message.sent_us < -MINUTE_US);
        begun.extend(older.filter_map(|message| ballot_of(message.brief)).max().map(|ballot| (ballot, 0.0)));
        for (index, (_, event)) in self.events.iter().enumerate() {
            let number = index as f64 + 1.0;
            match event {
                Event::Leads { ballot, .. } => {
                    begun.insert(*ballot, number);
                }
                Event::Says { brief: MessageSummary::Accept { ballot, .. }, .. } => {
                    let asked = |event: &Event| matches!(event, Event::Says { brief: MessageSummary::Prepare { ballot: it }, .. } if it == ballot);
                    begun.entry(*ballot).or_insert(if self.find(asked).is_some() { number } else { 0.0 });
                }
                Event::Says { .. } | Event::Stops(_) | Event::Starts(_) => {}
            }
        }
        begun
    }

    /// What a process has for a slot: its vote, or that it heard what is chosen.
    fn cell(&self, node: NodeId, slot: Slot) -> Option<Cell> {
        let value = "✓".to_string();
        recent(self.minute).filter(|message| slot_of(message.brief) == Some(slot)).find_map(|message| {
            match message.brief {
                MessageSummary::Accepted { ballot, .. } if message.from == node => Some(Cell {
                    at: self.sent(message),
                    value: value.clone(),
                    ballot: Some(ballot.to_string()),
                }),
                MessageSummary::Chosen { .. } if message.to == node && !message.is_lost => {
                    Some(Cell { at: self.draw(message).end?, value: value.clone(), ballot: None })
                }
                _ => None,
            }
        })
    }
}

fn recent(minute: &LastMinute) -> impl Iterator<Item = &RecordedMessage> {
    minute.messages.iter().filter(|message| message.sent_us >= -MINUTE_US)
}

fn slot_of(brief: MessageSummary) -> Option<Slot> {
    brief.slots().map(|slots| slots.last)
}

#[cfg(test)]
mod tests;
