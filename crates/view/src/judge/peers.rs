//! Synod's own acceptor and proposer, speaking the students' lines. Ballots are rounds: odd ones
//! are p1's, even ones p2's. Acceptors never learn what is chosen, so their promises report every
//! vote.

use std::sync::LazyLock;

use synod_proposer::Timer;
use synod_protocol::command::{BatchVersion, SessionId};
use synod_protocol::membership::disk_positions::DiskPositions;
use synod_protocol::message::{
    Accept, Message, Promise, Propose, StreamMode, Subscribe, ToAcceptor, ToProposer,
};
use synod_protocol::role::{NothingToPersist, Role, step};
use synod_protocol::value::Entry;
use synod_protocol::{
    AcceptorId, Ballot, ClientId, DiskId, LearnerId, NodeId, ProposerId, Slot, Value, message,
};

use super::json::MAX_SLOT;
use crate::play::{Disk, Formed, drink_names, order};
use crate::trace::{Line, NOTHING, Vote};

fn formed(acceptors: u16) -> &'static Formed {
    static ALL: LazyLock<[Formed; 3]> =
        LazyLock::new(|| [3, 4, 5].map(|acceptors| Formed::new(acceptors, 2, 1)));
    &ALL[usize::from(acceptors) - 3]
}

/// The proposer whose ballot this is.
pub(super) fn owner(ballot: u64) -> u16 {
    2 - (ballot % 2) as u16
}

fn ballot(round: u64) -> Ballot {
    if round == 0 { Ballot::NONE } else { Ballot { round, proposer: ProposerId(owner(round)), life: 1 } }
}

fn value(word: &str) -> Value {
    if word == NOTHING { Value::NOOP } else { order(SessionId { slot: Slot::FIRST, position: 0 }, 1, word) }
}

fn vote(slot: Slot, ballot: Ballot, value: &Value) -> Vote {
    // Of a batch, the first order stands for all.
    let value =
        if value.is_noop() { NOTHING.into() } else { drink_names([value]).into_iter().take(1).collect() };
    Vote { slot: slot.0, ballot: ballot.round, value }
}

pub(super) struct Acceptor {
    role: synod_acceptor::Acceptor,
    disk: Disk,
}

impl Acceptor {
    pub(super) fn new(id: u16, acceptors: u16) -> Acceptor {
        let (id, formed) = (AcceptorId(id), formed(acceptors));
        let (config, disk) = (synod_acceptor::Config::new(id, &formed.cluster), formed.disk(id));
        Acceptor { role: synod_acceptor::Acceptor::new(config, disk.0.clone()), disk }
    }

    /// Its answer to a prepare or an accept.
    pub(super) fn receive(&mut self, line: &Line) -> Option<Line> {
        let asked = ballot(line.ballot());
        let message = match line {
            Line::Accept(vote) => {
                let entries = vec![Entry { slot: Slot(vote.slot), value: value(&vote.value) }];
                ToAcceptor::Accept(Accept { ballot: asked, chosen: Slot::ZERO, floor: Slot::FIRST, entries })
            }
            _ => ToAcceptor::Prepare { ballot: asked, after: Slot::ZERO },
        };
        // The judge's lines are those of plain Paxos, so control messages and timers are left out.
        let Ok(released) = step(&mut self.role, &mut self.disk, |role, effects| {
            role.on_message(asked.proposer.into(), message, effects).expect("the ballot is its sender's");
        });
        let (ballot, (_, answer)) = (asked.round, released.messages.into_iter().next()?);
        Some(match answer {
            Message::Proposer(ToProposer::Promise(promise)) => Line::Promise(
                ballot,
                promise.votes.iter().map(|it| vote(it.slot, it.ballot, &it.value)).collect(),
            ),
            Message::Proposer(ToProposer::Accepted(accepted)) => {
                Line::Accepted { ballot, slot: accepted.slots.first()?.first.0 }
            }
            Message::Proposer(ToProposer::Nack { promised, .. }) => {
                Line::Refuse { ballot, promised: promised.round }
            }
            _ => return None,
        })
    }
}

/// A proposer, for one ballot. Synod's role runs Phase 1 and picks the safe values. From then on
/// every higher slot is free, and a schedule may put a value into any of them.
pub(super) struct Proposer {
    role: synod_proposer::Proposer,
    formed: &'static Formed,
    /// The value that it proposes as soon as it leads.
    pending_value: Option<String>,
    /// The requests that it has sent and [`Proposer::asks`] hasn't returned yet.
    asked: Vec<Line>,
    /// The number of its latest pre-vote.
    probe: u64,
    ballot: u64,
    /// The highest slot for which it has proposed a value. Zero until it leads.
    last_slot: u64,
}

impl Proposer {
    /// Starts a proposer, and makes it campaign at this ballot.
    pub(super) fn campaign(round: u64, acceptors: u16, pending_value: String) -> Proposer {
        let formed = formed(acceptors);
        let mut config = synod_proposer::Config::new(ProposerId(owner(round)), 1, &formed.cluster);
        // With this window it proposes for all reported slots, and its own value, at once.
        config.tuning.window_slots = 2 * MAX_SLOT;
        let (role, pending_value) = (synod_proposer::Proposer::new(config), Some(pending_value));
        let mut proposer = Proposer {
            role,
            formed,
            pending_value,
            asked: Vec::new(),
            probe: 0,
            ballot: round,
            last_slot: 0,
        };
        proposer.step(|role, effects| role.on_rosters(&formed.rosters, effects));
        let known = formed.rosters.version();
        let subscribe = Subscribe {
            next: Slot::FIRST,
            synced: Slot::ZERO,
            pinned: None,
            wants: StreamMode::AtOnce,
            known,
            rules: BatchVersion::V1,
            is_full: false,
            used: Default::default(),
        };
        proposer.deliver(LearnerId(1).into(), ToProposer::Subscribe(subscribe));
        // It campaigns one round above a leader that two pre-votes have found silent.
        for timer in [Timer::Probe, Timer::Stand] {
            proposer.step(|role, effects| role.on_timer(timer, effects));
            for id in 1..=acceptors {
                let (probe, promised, disk) = (proposer.probe, ballot(round - 1), DiskId(id.into()));
                proposer.deliver(
                    AcceptorId(id).into(),
                    ToProposer::ProbeReply { probe, promised, silent: true, disk, news: None },
                );
            }
        }
        assert_eq!(proposer.asked, [Line::Prepare(round)], "a proposer campaigns after two pre-votes");
        proposer
    }

    /// Runs one step of the role. Returns whether the role refused a client.
    fn step(
        &mut self,
        happens: impl FnOnce(&mut synod_proposer::Proposer, &mut synod_process::Batch<synod_proposer::Proposer>),
    ) -> bool {
        // Control messages are left out: this proposer hands over to nobody.
        let Ok(released) = step(&mut self.role, &mut NothingToPersist, happens);
        // It asks all acceptors the same.
        for (_, message) in released.messages.iter().filter(|(to, _)| *to == AcceptorId(1).into()) {
            match message {
                Message::Acceptor(ToAcceptor::Probe { probe, .. }) => self.probe = *probe,
                Message::Acceptor(ToAcceptor::Prepare { ballot, .. }) => {
                    self.asked.push(Line::Prepare(ballot.round))
                }
                Message::Acceptor(ToAcceptor::Accept(Accept { ballot, entries, .. })) => {
                    self.last_slot = entries.iter().map(|entry| entry.slot.0).fold(self.last_slot, u64::max);
                    self.asked.extend(
                        entries.iter().map(|entry| Line::Accept(vote(entry.slot, *ballot, &entry.value))),
                    );
                }
                _ => {}
            }
        }
        released.messages.iter().any(|(to, _)| matches!(to, NodeId::Client(_)))
    }

    fn deliver(&mut self, from: NodeId, message: ToProposer) -> bool {
        self.step(|role, effects| {
            role.on_message(from, message, effects).expect("each role sends its own messages")
        })
    }

    /// Returns whether it takes the order.
    fn order(&mut self, word: &str) -> bool {
        !self.deliver(ClientId(1).into(), ToProposer::Propose(Propose { tag: 0, commands: value(word) }))
    }

    /// If it leads, makes `slot` the next one to use, and returns the free slots that it leaves
    /// out.
    pub(super) fn skip_to(&mut self, slot: u64) -> Option<(u64, u64)> {
        let first = self.last_slot + 1;
        (first > 1 && slot > first).then(|| {
            self.last_slot = slot - 1;
            (first, self.last_slot)
        })
    }

    /// An acceptor's answer arrives, or one more order.
    pub(super) fn receive(&mut self, from: u16, line: &Line) {
        if self.last_slot > 0 {
            if let Line::Append(value) = line {
                self.last_slot += 1;
                let (slot, ballot, value) = (self.last_slot, self.ballot, value.clone());
                self.asked.push(Line::Accept(Vote { slot, ballot, value }));
            }
            return;
        }
        let (disk, rosters) = (DiskId(from.into()).into(), &self.formed.rosters);
        let (asked, held, floor) = (ballot(line.ballot()), Slot::ZERO, Slot::FIRST);
        let message = match line {
            Line::Promise(_, votes) => ToProposer::Promise(Promise {
                ballot: asked,
                disk,
                positions: DiskPositions::default(),
                rosters: Box::new(rosters.clone()),
                floor,
                held,
                after: Slot::ZERO,
                upto: Slot(votes.last().map_or(0, |vote| vote.slot)),
                complete: true,
                votes: votes
                    .iter()
                    .map(|it| message::Vote {
                        slot: Slot(it.slot),
                        ballot: ballot(it.ballot),
                        value: value(&it.value),
                    })
                    .collect(),
            }),
            Line::Refuse { promised, .. } => ToProposer::Nack { ballot: asked, promised: ballot(*promised) },
            Line::Append(word) => {
                self.order(word);
                return;
            }
            _ => return,
        };
        self.deliver(AcceptorId(from).into(), message);
        self.pending_value = self.pending_value.take().filter(|pending_value| !self.order(pending_value));
    }

    /// What it has asked of acceptors since the last call.
    pub(super) fn asks(&mut self) -> Vec<Line> {
        std::mem::take(&mut self.asked)
    }
}
