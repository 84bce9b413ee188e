//! Whose commands are next. Those of a caller that is beyond its [`Budget`] wait in a line.
//!
//! A line gets a turn with each batch that has another caller's command. So both share a slot and
//! its sync, and the turns come as quickly as the machine answers. Learners tell what a leader
//! can't see: who waits for reads, and what transactions cost.

use std::collections::{BTreeMap, VecDeque};

use synod_protocol::budget::{Budget, CALL_BYTES, OPEN_TURNS, TICK_MS, Taken, Who, is_upkeep};
use synod_protocol::command::{self, Command};
use synod_protocol::message::{NotTaken, Propose};
use synod_protocol::role::Delay;
use synod_protocol::tuning::Tuning;
use synod_protocol::{ClientId, NodeId, Value};

use crate::requests::refuse;
use crate::{Out, Proposer, Timer};

/// Ticks after which a proposal that hasn't begun is told Busy: its client would send it again.
const PATIENCE_TICKS: u64 = 40;
/// Pieces of a turn.
const PIECES: u64 = 4;
/// A line takes no more proposals once it has this part of `queue_bytes` (I14).
const LINE_PART: u64 = 16;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Turns {
    /// Whether there ever were several callers. Until then nothing is counted.
    is_used: bool,
    addresses: BTreeMap<ClientId, Who>,
    budget: Budget<Who>,
    lines: BTreeMap<Who, Line>,
    /// Whether this batch has a command that didn't wait.
    has_other: bool,
    is_ticking: bool,
    ticks: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Line {
    proposals: VecDeque<Waiting>,
    bytes: u64,
    /// The rest of the proposal that has begun.
    pieces: VecDeque<(Value, u32)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Waiting {
    from: NodeId,
    propose: Propose,
    /// The tick in which it came.
    since: u64,
}

impl Turns {
    pub(crate) fn new(tuning: &Tuning) -> Turns {
        let (is_used, addresses, lines, has_other, is_ticking, ticks) = Default::default();
        Turns { is_used, addresses, budget: Budget::new(tuning), lines, has_other, is_ticking, ticks }
    }

    #[inline]
    pub(crate) fn is_used(&self) -> bool {
        self.is_used
    }

    pub(crate) fn on_caller(&mut self, client: ClientId, who: Who) {
        self.is_used |= self.addresses.values().next().is_some_and(|other| *other != who);
        self.addresses.insert(client, who);
    }

    pub(crate) fn forget(&mut self, client: ClientId) {
        self.addresses.remove(&client);
    }

    pub(crate) fn on_took(&mut self, all: &[(Who, Taken)]) {
        self.is_used = true;
        for (who, taken) in all {
            self.budget.charge(*who, taken.work_bytes);
            if taken.read_bytes > 0 {
                self.budget.meet(*who, taken.read_bytes);
            }
        }
    }

    pub(crate) fn on_timer(&mut self) {
        (self.is_ticking, self.ticks) = (false, self.ticks + 1);
        self.budget.tick();
    }
}

/// What some commands are. The first one stands for all.
struct Cost {
    signer: Option<Who>,
    bytes: u64,
    /// False if it is one command that keeps something alive, or if learners end something.
    is_awaited: bool,
}

impl Cost {
    fn of(commands: &Value, budget: &Budget<Who>) -> Cost {
        let first = command::commands(commands.bytes()).next().flatten();
        let signer =
            if let Some(Command::Signed { actor, .. }) = first { Some(Who::of(actor)) } else { None };
        let count = u64::from(command::count(commands).unwrap_or(1));
        let (turns, is_awaited) = match first.and_then(Command::unsigned).map(|(_, command)| command) {
            Some(Command::Open { .. }) => (OPEN_TURNS, true),
            Some(Command::Call(call)) => (0, count > 1 || !is_upkeep(call.operation)),
            Some(Command::Expire { .. } | Command::Lapse { .. } | Command::Signed { .. }) | None => {
                (0, false)
            }
        };
        let bytes = count * CALL_BYTES + commands.len() as u64 + turns * budget.turn_bytes();
        Cost { signer, bytes, is_awaited }
    }

    fn count(&self, who: Who, budget: &mut Budget<Who>) {
        match (who, self.is_awaited) {
            (Who::Several, false) => {}
            (Who::Several, true) => budget.meet(who, self.bytes),
            (Who::User(_) | Who::Address(_), false) => budget.charge(who, self.bytes),
            (Who::User(_) | Who::Address(_), true) => budget.call(who, self.bytes),
        }
    }
}

impl Line {
    /// The next commands, with whom to tell if they are refused. Nobody is told for a piece: other
    /// pieces may be chosen. Its client sends it again, like any that is lost.
    fn next(&mut self, own: NodeId, piece_bytes: u64) -> Option<(NodeId, Propose)> {
        if self.pieces.is_empty() {
            let Waiting { from, propose, .. } = self.proposals.pop_front()?;
            self.bytes -= propose.commands.len() as u64;
            match command::pieces(
                &propose.commands,
                piece_bytes.div_ceil(CALL_BYTES) as u32,
                piece_bytes as usize,
            ) {
                Some(pieces) if pieces.len() > 1 => self.pieces = pieces.into(),
                Some(_) | None => return Some((from, propose)),
            }
        }
        self.pieces.pop_front().map(|(commands, _)| (own, Propose { tag: 0, commands }))
    }
}

impl Proposer {
    /// Takes a proposal, or lets it wait in its caller's line.
    #[cold]
    pub(crate) fn take_in_turn(&mut self, from: NodeId, propose: &Propose, effects: &mut Out) {
        let (turns, tuning) = (&mut self.turns, &self.config.tuning);
        turns.is_used = true;
        let cost = Cost::of(&propose.commands, &turns.budget);
        let address = if let NodeId::Client(client) = from { turns.addresses.get(&client) } else { None };
        let who = cost.signer.or(address.copied()).unwrap_or(Who::Several);
        if who == Who::Several
            || !(turns.lines.contains_key(&who) || turns.budget.is_beyond_with(who, cost.bytes))
        {
            cost.count(who, &mut turns.budget);
            turns.has_other = true;
            return self.take(from, propose, effects);
        }
        let line = turns.lines.entry(who).or_default();
        if line.bytes.max(line.proposals.len() as u64 * CALL_BYTES) > tuning.queue_bytes / LINE_PART {
            return refuse(
                from,
                propose.tag,
                NotTaken::Busy { retry_ms: tuning.times.busy_retry_ms },
                effects,
            );
        }
        line.bytes += propose.commands.len() as u64;
        // A renewal goes first: a busy caller must not lose its leases.
        let place = if cost.is_awaited { line.proposals.len() } else { 0 };
        line.proposals.insert(place, Waiting { from, propose: propose.clone(), since: turns.ticks });
    }

    /// Ends a batch: takes from each line what its budget allows.
    #[cold]
    pub(crate) fn give_turns(&mut self, effects: &mut Out) {
        let (mut lines, has_other) =
            (std::mem::take(&mut self.turns.lines), std::mem::take(&mut self.turns.has_other));
        let busy = NotTaken::Busy { retry_ms: self.config.tuning.times.busy_retry_ms };
        let (own, piece_bytes) = (self.config.id.into(), self.turns.budget.turn_bytes() / PIECES);
        lines.retain(|who, line| {
            if has_other {
                self.turns.budget.advance(*who);
            }
            while !self.turns.budget.is_beyond(*who)
                && let Some((from, propose)) = line.next(own, piece_bytes)
            {
                Cost::of(&propose.commands, &self.turns.budget).count(*who, &mut self.turns.budget);
                self.take(from, &propose, effects);
            }
            while line.proposals.front().is_some_and(|it| it.since + PATIENCE_TICKS < self.turns.ticks)
                && let Some(late) = line.proposals.pop_front()
            {
                line.bytes -= late.propose.commands.len() as u64;
                refuse(late.from, late.propose.tag, busy, effects);
            }
            !line.proposals.is_empty() || !line.pieces.is_empty()
        });
        self.turns.lines = lines;
        if self.turns.budget.is_shared() && !std::mem::replace(&mut self.turns.is_ticking, true) {
            effects.set_timer(Timer::Turn, Delay::exactly(TICK_MS));
        }
    }
}
