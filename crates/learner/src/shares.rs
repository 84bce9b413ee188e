//! What each user takes of this learner.
//!
//! Reads, looks, watches and applied commands count in one [`Budget`]. A user who is beyond it is
//! told Busy, with the time to wait, and the leader is asked to do the same with that user's
//! commands. So the waiting takes the client's memory. Clients without a user are never slowed:
//! they are operators, or gateways that count their callers themselves.
//!
//! The answers of one batch have a limit too, whoever waits (I14).

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::budget::{Budget, CALL_BYTES, KEY_BYTES, TICK_MS, Who, has_place};
use synod_protocol::command::{Outcome, Record, Reply};
use synod_protocol::message::{Keys, Sight, ToProposer};
use synod_protocol::rights::Actor;
use synod_protocol::role::{Delay, Misdirected};
use synod_protocol::tuning::Tuning;
use synod_protocol::{ClientId, Revision};
use synod_store::{Places, Storage};

use crate::state::State;
use crate::{Learner, Out, Timer};

/// Bytes that a transaction may read, however much its client has read.
const SMALL_BYTES: u64 = 4 << 10;
/// Bytes that a record or a change takes in an answer, beside its key and values.
const RECORD_BYTES: usize = 128;
/// Bytes that a new connection counts.
const CONNECTION_BYTES: u64 = 64 * CALL_BYTES;

/// Whose memory something is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Holder {
    User(Who),
    Client(ClientId),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Shares {
    pub(crate) budget: Budget<Who>,
    users: BTreeMap<ClientId, Who>,
    connections: Places,
    /// Whether the timer is set.
    is_ticking: bool,
    /// Users whose commands must wait, and those that the leader was told.
    slowed: BTreeSet<Who>,
    told: BTreeSet<Who>,
    /// Bytes of each holder's answers in this batch, and their limit.
    answered: BTreeMap<Holder, u64>,
    most_bytes: u64,
    /// Whether the end of this batch has anything to do.
    is_touched: bool,
}

impl<S: Storage> Learner<S> {
    /// A client tells for whom it acts. A user gets a share of the connections.
    pub(crate) fn on_acts_for(&mut self, from: ClientId, actor: Actor) -> Result<(), Misdirected> {
        let who = Who::of(actor.borrowed()).filter(|_| !self.clients.acting.is_bound(from));
        let is_operator = self.state.machine.guard().is_operator(&actor);
        self.clients.acting.begin(from, actor);
        let (Some(user), shares) = (who, &mut self.clients.shares) else { return Ok(()) };
        let (own, all) = (shares.connections.of(who), shares.users.len() as u64);
        shares.users.insert(from, user);
        shares.connections.take(who);
        shares.took(user, CONNECTION_BYTES, false);
        match is_operator || has_place(own, all, self.state.config.tuning.connections) {
            true => Ok(()),
            false => Err(Misdirected::new(from, "its user has too many `connections`")),
        }
    }
}

impl Shares {
    pub(crate) fn new(tuning: &Tuning) -> Shares {
        let (users, connections, is_ticking, slowed, told, answered, is_touched) = Default::default();
        let (budget, most_bytes) =
            (Budget::new(tuning.share_bytes_per_s), tuning.peer_queue_bytes.div_ceil(2));
        Shares { budget, users, connections, is_ticking, slowed, told, answered, most_bytes, is_touched }
    }

    pub(crate) fn forget(&mut self, client: ClientId) {
        if let Some(who) = self.users.remove(&client) {
            self.connections.leave(Some(who));
        }
    }

    /// Whether there is no user to count, or to slow.
    #[inline]
    pub(crate) fn is_unused(&self) -> bool {
        self.users.is_empty() && self.budget.is_empty()
    }

    #[inline]
    pub(crate) fn is_users(&self, client: ClientId) -> bool {
        self.users.contains_key(&client)
    }

    pub(crate) fn holder(&self, client: ClientId) -> Holder {
        self.users.get(&client).map_or(Holder::Client(client), |who| Holder::User(*who))
    }

    /// A client asks so many questions. `waits` unless they only keep something alive. Returns the
    /// milliseconds after which it must ask again, if it must.
    pub(crate) fn admit(&mut self, client: ClientId, calls: u64, waits: bool) -> Option<u64> {
        let who = match self.users.get(&client) {
            Some(who) if self.budget.is_beyond(*who) => return self.budget.put_off(*who),
            Some(who) => *who,
            None if waits && !self.budget.is_empty() => Who::OPERATOR,
            None => return None,
        };
        self.count(who, calls * CALL_BYTES, waits);
        None
    }

    fn count(&mut self, who: Who, bytes: u64, waits: bool) {
        self.is_touched = true;
        if waits { self.budget.call(who, bytes) } else { self.budget.charge(who, bytes) }
    }

    /// An answer is about to be built. Returns the milliseconds after which the client must ask
    /// again, if it must. The first answer of a batch is built: its question was admitted.
    pub(crate) fn put_off(&mut self, client: ClientId) -> Option<u64> {
        let is_full = *self.answered.get(&self.holder(client))? >= self.most_bytes;
        let beyond = self.users.get(&client).and_then(|who| self.budget.put_off(*who));
        beyond.or(is_full.then_some(TICK_MS))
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
        if let Some(who) = self.users.get(&client) {
            self.count(*who, bytes, false);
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

    /// A user's command is applied.
    pub(crate) fn took(&mut self, who: Who, bytes: u64, waits: bool) {
        self.count(who, bytes, waits);
        if self.budget.is_beyond(who) {
            self.slowed.insert(who);
        }
    }

    /// A slot was applied. Clients without a user may have waited for it too.
    #[cold]
    pub(crate) fn on_applied<S: Storage>(&mut self, replies: &[Reply], state: &State<S>) {
        for some in replies.chunk_by(|one, next| one.session == next.session) {
            let is_upkeep = matches!(some[0].outcome, Outcome::Renewed | Outcome::LeasesRenewed { .. });
            if !is_upkeep && state.machine.is_of_no_user(some[0].session) {
                self.count(Who::OPERATOR, some.len() as u64 * CALL_BYTES, true);
            }
        }
    }

    pub(crate) fn on_timer(&mut self) {
        (self.is_ticking, self.is_touched) = (false, true);
        self.budget.tick();
    }

    /// With a subscription, the leader forgets what it was told.
    pub(crate) fn on_subscribed(&mut self) {
        self.is_touched |= !std::mem::take(&mut self.told).is_empty();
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
        if self.budget.is_shared() && !std::mem::replace(&mut self.is_ticking, true) {
            effects.set_timer(Timer::Share, Delay::exactly(TICK_MS));
        }
        self.slowed.retain(|who| self.budget.is_beyond(*who));
        if let Some(leader) = state.leader().filter(|_| self.slowed != self.told) {
            self.told.clone_from(&self.slowed);
            effects.send(leader, ToProposer::Slow(self.told.iter().copied().collect()));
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
