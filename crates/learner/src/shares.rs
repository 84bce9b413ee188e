//! What each caller takes of this learner. A caller is a user, or else an address.
//!
//! Reads, looks and watches count in one [`Budget`]. A caller that is beyond it is told Busy, with
//! the time to wait: so the waiting takes the client's memory. Commands count at the leader, which
//! is told who reads here, and what transactions cost.
//!
//! The answers of one batch have a limit too, whoever waits (I14).

use std::collections::BTreeMap;

use synod_protocol::budget::{Budget, CALL_BYTES, KEY_BYTES, OPEN_TURNS, TICK_MS, Taken, Who, has_place};
use synod_protocol::command::{Outcome, Record};
use synod_protocol::message::{Keys, Sight, ToProposer};
use synod_protocol::rights::Actor;
use synod_protocol::role::{Delay, Misdirected};
use synod_protocol::tuning::Tuning;
use synod_protocol::{ClientId, Revision};
use synod_store::{Applied, Storage};

use crate::attach::Attachments;
use crate::state::State;
use crate::{Learner, Out, Timer};

/// Bytes that a transaction may read, however much its client has read.
const SMALL_BYTES: u64 = 4 << 10;
/// Bytes that a record or a change takes in an answer, beside its key and values.
const RECORD_BYTES: usize = 128;
/// Calls that a look or a watch counts: each has messages of its own.
pub(crate) const QUESTION: u64 = 4;
/// Most ticks for which the leader is told of readers after many commands.
const TELLING_TICKS: u64 = 100;

/// Whose memory something is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Holder {
    User(Who),
    Client(ClientId),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Shares {
    budget: Budget<Who>,
    callers: BTreeMap<ClientId, Who>,
    connections: BTreeMap<Who, u64>,
    /// Whether a user, or several callers, were met. Until then nothing is counted.
    is_used: bool,
    /// Whether the timer is set, and whether it has fired in this batch.
    is_ticking: bool,
    has_ticked: bool,
    /// What the leader wasn't told yet.
    untold: BTreeMap<Who, Taken>,
    /// What commands took lately. Each half of a turn is worth one message to the leader.
    applied_bytes: u64,
    /// Bytes of each holder's answers in this batch, and their limit.
    answered: BTreeMap<Holder, u64>,
    most_bytes: u64,
    /// Whether the end of this batch has anything to do.
    is_touched: bool,
}

impl<S: Storage> Learner<S> {
    /// A client tells for whom it acts. A user gets a share of the connections.
    pub(crate) fn on_acts_for(&mut self, from: ClientId, actor: Actor) -> Result<(), Misdirected> {
        if self.clients.acting.is_bound(from) {
            return Ok(());
        }
        let (who, shares) = (Who::of(actor.borrowed()), &mut self.clients.shares);
        let is_free = who == Who::Several || self.state.machine.guard().is_operator(&actor);
        self.clients.acting.begin(from, actor);
        shares.on_caller(from, who);
        let (own, all) = (shares.connections[&who] - 1, shares.callers.len() as u64 - 1);
        match is_free || has_place(own, all, self.state.config.tuning.connections) {
            true => Ok(()),
            false => Err(Misdirected::new(from, "its user has too many `connections`")),
        }
    }
}

impl Shares {
    pub(crate) fn new(tuning: &Tuning) -> Shares {
        Shares {
            budget: Budget::new(tuning),
            callers: BTreeMap::new(),
            connections: BTreeMap::new(),
            is_used: false,
            is_ticking: false,
            has_ticked: false,
            untold: BTreeMap::new(),
            applied_bytes: 0,
            answered: BTreeMap::new(),
            most_bytes: tuning.peer_queue_bytes.div_ceil(2),
            is_touched: false,
        }
    }

    /// A client is this caller's from here on.
    pub(crate) fn on_caller(&mut self, client: ClientId, who: Who) {
        self.forget(client);
        self.callers.insert(client, who);
        *self.connections.entry(who).or_default() += 1;
        self.is_used |= self.connections.len() > 1 || matches!(who, Who::User(_));
        if let Who::User(_) = who {
            self.work(client, 2 * self.budget.turn_bytes());
        }
    }

    pub(crate) fn forget(&mut self, client: ClientId) {
        if let Some(who) = self.callers.remove(&client)
            && let Some(connections @ 2..) = self.connections.remove(&who)
        {
            self.connections.insert(who, connections - 1);
        }
    }

    /// Forgets what callers have taken.
    pub(crate) fn clear(&mut self) {
        self.budget.clear();
        self.untold.clear();
        self.applied_bytes = 0;
    }

    #[inline]
    pub(crate) fn is_used(&self) -> bool {
        self.is_used
    }

    fn who(&self, client: ClientId) -> Who {
        self.callers.get(&client).copied().unwrap_or(Who::Several)
    }

    /// Whether this client may have to wait for others at the moment.
    pub(crate) fn may_slow(&self, client: ClientId) -> bool {
        self.budget.is_shared() && self.who(client) != Who::Several
    }

    /// Whether the answers to this client's gets must be counted.
    #[inline]
    pub(crate) fn counts_gets(&self, client: ClientId) -> bool {
        self.is_used && (self.may_slow(client) || matches!(self.who(client), Who::User(_)))
    }

    pub(crate) fn holder(&self, client: ClientId) -> Holder {
        match self.who(client) {
            who @ Who::User(_) => Holder::User(who),
            Who::Address(_) | Who::Several => Holder::Client(client),
        }
    }

    /// A client makes so many calls. `waits` unless they only keep something alive. Returns the
    /// milliseconds after which it must ask again, if it must.
    pub(crate) fn admit(&mut self, client: ClientId, calls: u64, waits: bool) -> Option<u64> {
        let (who, bytes) = (self.is_used.then(|| self.who(client))?, calls * CALL_BYTES);
        let retry_ms = self.budget.put_off(who, bytes);
        match who {
            _ if retry_ms.is_some() => return retry_ms,
            _ if !waits => self.work(client, bytes),
            Who::Several => self.budget.meet(who, bytes),
            Who::User(_) | Who::Address(_) => self.budget.call(who, bytes),
        }
        if waits {
            self.is_touched = true;
            self.untold.entry(who).or_default().read_bytes += bytes;
        }
        None
    }

    /// An answer is about to be built. Returns the milliseconds after which the client must ask
    /// again, if it must. The first answer of a batch is built: its question was admitted.
    pub(crate) fn put_off(&mut self, client: ClientId) -> Option<u64> {
        let is_full = *self.answered.get(&self.holder(client))? >= self.most_bytes;
        self.budget.put_off(self.who(client), QUESTION * CALL_BYTES).or(is_full.then_some(TICK_MS))
    }

    /// An answer was built.
    pub(crate) fn answer(&mut self, client: ClientId, bytes: u64) {
        self.hold(client, bytes);
        self.work(client, bytes);
    }

    /// The same for the answer to a look or a watch.
    pub(crate) fn show(&mut self, client: ClientId, sight: &Sight) {
        let size = |key: &[u8], record: &Record| RECORD_BYTES + key.len() + record.value.len();
        let bytes = match sight {
            Sight::Part(part) => {
                self.work(client, part.count * KEY_BYTES);
                part.found.iter().map(|found| size(&found.key, &found.record)).sum()
            }
            Sight::Changes { events, .. } => {
                let records = events
                    .iter()
                    .flat_map(|it| it.before.iter().chain(&it.after).map(|record| size(&it.key, record)));
                records.sum()
            }
            Sight::Leases(leases) => size_of_val(&leases[..]),
            Sight::Rights(rights) => RECORD_BYTES * rights.roles.values().map(BTreeMap::len).sum::<usize>(),
            Sight::Elsewhere { .. } | Sight::Future | Sight::Busy { .. } | Sight::Refused(_) => return,
        };
        self.answer(client, bytes as u64);
    }

    /// The past is searched from this revision on, a few chunks at most.
    pub(crate) fn search<S: Storage>(&mut self, client: ClientId, from: Revision, state: &State<S>) {
        let behind = state.machine.revision().0.saturating_sub(from.0);
        self.work(client, behind.saturating_mul(KEY_BYTES).min(state.config.tuning.chunk_bytes));
    }

    fn work(&mut self, client: ClientId, bytes: u64) {
        if self.is_used
            && let who @ (Who::User(_) | Who::Address(_)) = self.who(client)
        {
            self.is_touched = true;
            self.budget.charge(who, bytes);
        }
    }

    /// Answers take memory until the end of the batch.
    pub(crate) fn hold(&mut self, client: ClientId, bytes: u64) {
        self.is_touched = true;
        *self.answered.entry(self.holder(client)).or_default() += bytes;
    }

    /// Bytes that a transaction may read. It can't be put off, so it has twice the room.
    pub(crate) fn room_bytes(&self, client: ClientId) -> u64 {
        let answered = self.answered.get(&self.holder(client)).copied().unwrap_or(0);
        if answered / 2 < self.most_bytes { u64::MAX } else { SMALL_BYTES }
    }

    /// A caller waits for commands that are applied.
    pub(crate) fn called(&mut self, who: Who, bytes: u64) {
        self.is_used = true;
        self.budget.meet(who, bytes);
    }

    /// A transaction of this actor, or else of this client, is applied.
    pub(crate) fn took(
        &mut self,
        actor: Option<&Actor>,
        client: impl FnOnce() -> Option<ClientId>,
        bytes: u64,
    ) {
        if bytes <= SMALL_BYTES {
            return;
        }
        let who = actor.map(|actor| Who::of(actor.borrowed())).or_else(|| Some(self.who(client()?)));
        if let Some(who) = who.filter(|who| *who != Who::Several) {
            self.untold.entry(who).or_default().work_bytes += bytes;
            self.note_applied(bytes);
        }
    }

    fn note_applied(&mut self, bytes: u64) {
        self.is_touched = true;
        self.applied_bytes = (self.applied_bytes + bytes).min(TELLING_TICKS * self.budget.turn_bytes() / 2);
    }

    /// A slot of so many bytes was applied.
    #[inline]
    pub(crate) fn on_applied(&mut self, applied: &Applied, bytes: u64, attachments: &Attachments) {
        if self.is_used {
            self.count_applied(applied, bytes, attachments);
        }
    }

    /// The state machine has named the users who waited. Others are known by their connections.
    #[cold]
    fn count_applied(
        &mut self,
        Applied { replies, opened, .. }: &Applied,
        bytes: u64,
        attachments: &Attachments,
    ) {
        let opened_bytes = opened.len() as u64 * OPEN_TURNS * self.budget.turn_bytes();
        self.note_applied(bytes + replies.len() as u64 * CALL_BYTES + opened_bytes);
        for some in replies.chunk_by(|one, next| one.session == next.session) {
            let is_upkeep = matches!(some[0].outcome, Outcome::Renewed | Outcome::LeasesRenewed { .. });
            let who = attachments.client(some[0].session).map(|client| self.who(client));
            if !is_upkeep && let Some(who @ (Who::Address(_) | Who::Several)) = who {
                self.called(who, some.len() as u64 * CALL_BYTES);
            }
        }
    }

    pub(crate) fn on_timer(&mut self) {
        (self.is_ticking, self.has_ticked, self.is_touched) = (false, true, true);
        self.budget.tick();
    }

    #[inline]
    pub(crate) fn end_of_batch<S: Storage>(&mut self, state: &State<S>, effects: &mut Out) {
        if self.is_touched {
            self.go_on(state, effects);
        }
    }

    fn go_on<S: Storage>(&mut self, state: &State<S>, effects: &mut Out) {
        self.is_touched = false;
        self.answered.clear();
        let half_bytes = self.budget.turn_bytes() / 2;
        let is_due = self.applied_bytes >= half_bytes && !self.untold.is_empty();
        if std::mem::take(&mut self.has_ticked) {
            let untold = std::mem::take(&mut self.untold);
            self.applied_bytes = self.applied_bytes.saturating_sub(half_bytes);
            if let Some(leader) = state.leader().filter(|_| is_due) {
                effects.send(leader, ToProposer::Took(untold.into_iter().collect()));
            }
        }
        if (is_due || self.budget.is_shared()) && !std::mem::replace(&mut self.is_ticking, true) {
            // Reads since the last tick may be those of hours.
            self.untold.values_mut().for_each(|taken| taken.read_bytes = taken.read_bytes.min(CALL_BYTES));
            effects.set_timer(Timer::Share, Delay::exactly(TICK_MS));
        }
    }
}

/// Cuts the bounds of a range that are longer than any key. The range has the same keys as before.
pub(crate) fn shorten<S: Storage>(keys: &mut Keys, state: &State<S>) {
    let most = state.config.limits.key_bytes.max(SMALL_BYTES) as usize + 1;
    for bound in keys.end.iter_mut().chain([&mut keys.first]).filter(|bound| bound.len() > most) {
        *bound = bound[..most].to_vec().into();
    }
}
