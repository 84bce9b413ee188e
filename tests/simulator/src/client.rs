//! Simulated callers. Each uses the client session that ships: it puts, deletes and reads single
//! keys, makes transactions, lists ranges, takes leases, and records all answers. Each client also
//! watches some keys for as long as it lives.

mod answers;
mod heaps;
mod leases;
mod ranges;
mod txns;
mod users;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use synod_checker::{Call, CallId};
use synod_client::session::{Effect, QueryRequest, Randomness, Session};
use synod_client::{At, CallError, CallResult, Failure, Response};
use synod_protocol::command::{AdminCommand, Operation, Refusal};
use synod_protocol::message::{Consistency, KeyValue};
use synod_protocol::{Control, LeaseId, Slot};

use crate::coverage::{Growth, Happening};
use crate::node::{Input, Timer};
use crate::plan::{RAISED_BYTES, Us};
use crate::story::Tracer;
use crate::violation::{Check, Violation, check};
use crate::world::{Event, World};
use leases::Holding;
use ranges::{Listing, Watcher};

/// Microseconds after which callers change keys, so that a key has few calls of unknown outcome.
const KEY_LIFETIME_US: Us = 1_500_000;

/// Calls that the probe makes. All must succeed.
pub(crate) const PROBES: u64 = 6;

/// The request number of a client's watch.
const WATCH: u64 = 0;

/// The request number of a client's last call, which closes its session.
const LEAVE: u64 = u64::MAX;

/// A call under way.
pub(crate) struct UnderWay {
    /// The client's caller that waits for it.
    caller: u64,
    /// The key, or the first of a range.
    key: Bytes,
    what: What,
    /// Every slot up to here was chosen when it began. For a stale read, nothing.
    began: Slot,
}

enum What {
    /// A call on one key, and its number in the history. Stale reads aren't in the history: they
    /// promise less.
    Single(Call, Option<CallId>),
    /// A transfer between two accounts.
    Transfer,
    /// Puts and removes many keys.
    Heap,
    List(Box<Listing>),
    Lease(Holding),
    /// A change of the user's rights.
    Rights,
    /// A compaction of the MVCC history.
    Compaction,
    /// A raise of the limit of a value.
    Raise,
}

/// Calls that must succeed, one after the other.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Probe {
    /// Number of calls still to begin.
    pub(crate) left: u64,
    /// Number of calls that have ended.
    pub(crate) answered: u64,
    /// Microseconds that each call may take.
    pub(crate) timeout_us: Us,
    /// If set, calls are of this kind and may fail. The first success from this ticket on ends
    /// them.
    pub(crate) wanted: Option<(Service, u64)>,
}

/// What a client wants of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Service {
    Read,
    Write,
    /// A lease, which it renews for good.
    Lease {
        ttl_ms: u64,
    },
}

/// A client.
pub(crate) struct ClientProcess {
    session: Session<u64>,
    under_way: BTreeMap<u64, UnderWay>,
    next_ticket: u64,
    pub(crate) watcher: Watcher,
    /// The accounts, as a transfer last found them. Empty if that isn't known.
    accounts: Vec<KeyValue>,
    lease: Option<Holding>,
    /// Whether the client acts for a user.
    is_bound: bool,
    /// Whether the client is closing its session.
    is_leaving: bool,
    /// Set for the client that checks after the faults that every call succeeds.
    pub(crate) probe: Option<Probe>,
}

impl ClientProcess {
    pub(crate) fn is_idle(&self) -> bool {
        self.under_way.is_empty()
    }

    /// It calls for `service` until it gets it. A client that may be denied doesn't.
    pub(crate) fn insist(&mut self, service: Service, timeout_us: Us) {
        let wanted = Some((service, self.next_ticket));
        self.probe = (!self.is_bound).then_some(Probe { left: u64::MAX, answered: 0, timeout_us, wanted });
    }

    /// It makes so many calls, which must succeed. A client that may be denied doesn't.
    pub(crate) fn begin_probe(&mut self, calls: u64, timeout_us: Us) {
        self.probe = (!self.is_bound).then_some(Probe { left: calls, answered: 0, timeout_us, wanted: None });
    }

    /// The lease that it was granted, however long ago.
    pub(crate) fn granted_lease(&self) -> Option<LeaseId> {
        self.lease.map(|held| held.lease)
    }

    /// The lease that it can be sure to hold.
    pub(crate) fn lease(&self, now: Us) -> Option<LeaseId> {
        self.lease.filter(|held| held.is_sure(now)).map(|held| held.lease)
    }

    /// Whether it still calls for a service.
    pub(crate) fn is_insisting(&self) -> bool {
        !self.is_leaving && self.probe.is_some_and(|probe| probe.left > 0)
    }

    /// It makes no new calls, waits for those under way, and closes its session.
    pub(crate) fn leave(&mut self, deadline: Duration) {
        if !std::mem::replace(&mut self.is_leaving, true) {
            self.session.close(LEAVE, deadline);
        }
    }
}

impl<T: Tracer> World<T> {
    /// Starts a client with all its callers.
    pub(crate) fn new_client(&mut self, index: usize, is_probe: bool) -> ClientProcess {
        let deadline = Duration::from_micros(self.plan.workload.deadline_us.1);
        let seed = self.random.nodes.bits();
        let nonce = u128::from(self.random.nodes.bits()) << 64 | u128::from(self.random.nodes.bits());
        let session =
            Session::new(&self.plan.cluster, deadline, Randomness { seed, nonce }).following_value_limit();
        let probe = is_probe.then(|| {
            let held_us = self.held_until.saturating_sub(self.now);
            let timeout_us = 3 * self.timeout_us() + held_us + self.learning_us() + self.checkpoints_us();
            let timeout_us = timeout_us + self.sessions_us();
            Probe { left: PROBES, answered: 0, timeout_us, wanted: None }
        });
        let mut client = ClientProcess {
            session,
            under_way: BTreeMap::new(),
            next_ticket: WATCH + 1,
            watcher: Watcher::new(self.plan.caps.is_some(), &mut self.random.workload),
            accounts: Vec::new(),
            lease: None,
            is_bound: self.is_bound(self.nodes[index].id),
            is_leaving: false,
            probe,
        };
        client.watch(self.ledger.highest_replied());
        client
    }

    /// Handles everything that has arrived, then what is due.
    pub(crate) fn step_client(
        &mut self,
        index: usize,
        client: &mut ClientProcess,
        inputs: &mut Vec<Input>,
    ) -> Check {
        if inputs.is_empty() {
            return Ok(());
        }
        let now = Duration::from_micros(self.nodes[index].clock.local(self.now));
        for input in inputs.drain(..) {
            self.story.input(self.now, self.nodes[index].id, &input);
            match input {
                Input::Message { from, message, .. } => {
                    let synod_protocol::message::Message::Client(message) = message else { continue };
                    client.session.on_message(from, message, now);
                }
                Input::Up { peer } => client.session.on_link_up(peer, now),
                Input::Ended { peer, .. } => client.session.on_link_down(peer, "simulated".into(), now),
                Input::Answered { peer, .. } => client.session.on_keepalive_reply(peer, now),
                Input::Progress { peer, .. } => {
                    client.session.on_transfer(peer, now);
                    self.send_control(self.nodes[index].id, peer, Control::Receiving);
                }
                Input::Control { from, control, .. } => match *control {
                    Control::Receiving => client.session.on_transfer(from, now),
                    Control::Delayed => client.session.on_delayed(from, now),
                    Control::DiskDelay(ms) => client.session.on_disk_delay(Duration::from_millis(ms), now),
                    // The others are for the driver above the session, such as receipts and
                    // reports of a compaction. The tests in virtual time run it.
                    _ => {}
                },
                Input::Members(rosters) => {
                    client.session.on_members(&self.plan.cluster.with_rosters(&rosters, None), now);
                }
                Input::Timer(Timer::Think(caller)) => self.call(index, client, caller, now),
                Input::Timer(_)
                | Input::Order(_)
                | Input::Start
                | Input::Called { .. }
                | Input::Replied { .. } => {}
            }
        }
        // A list or a watch sends its next request as soon as it has a reply.
        loop {
            client.session.step(now);
            let effects = client.session.take_effects();
            if effects.is_empty() {
                break;
            }
            effects.into_iter().try_for_each(|effect| self.client_effect(index, client, effect, now))?;
        }
        if let Some(wake) = client.session.next_wake(now) {
            let local_us = wake.saturating_sub(now).as_micros() as u64 + 1;
            let us = self.nodes[index].clock.really(local_us);
            self.set_timer(index, Timer::Alarm, us);
        }
        Ok(())
    }

    fn client_effect(
        &mut self,
        index: usize,
        client: &mut ClientProcess,
        effect: Effect<u64>,
        now: Duration,
    ) -> Check {
        let id = self.nodes[index].id;
        match effect {
            Effect::Dial(peer) => self.dial(index, self.index_of(peer)),
            Effect::HangUp(peer) => self.hang_up(index, self.index_of(peer)),
            Effect::Send(to, message) => return self.send(id, to, self.signed(id, message), self.now),
            Effect::Ask(peer) => self.ask_whether_there(index, self.index_of(peer)),
            Effect::Ended(LEAVE, ended) => {
                self.coverage.add(Happening::ClientLeft, u64::from(ended.is_ok()));
                self.after(0, Event::Left { index });
            }
            Effect::Ended(WATCH, _) if client.is_leaving => {}
            Effect::Ended(WATCH, ended) => return self.client_hears(index, client, ended),
            Effect::Ended(ticket, ended) => return self.client_ended(index, client, ticket, ended, now),
        }
        Ok(())
    }

    /// A caller has paused long enough: it calls again.
    fn call(&mut self, index: usize, client: &mut ClientProcess, caller: u64, now: Duration) {
        if client.is_leaving || client.probe.map_or(!self.is_calling, |probe| probe.left == 0) {
            return;
        }
        client.probe.iter_mut().for_each(|probe| probe.left -= 1);
        let random = &mut self.random.workload;
        let workload = &self.plan.workload;
        let (min, max) = workload.deadline_us;
        let timeout_us = client.probe.map_or_else(|| random.between(min, max), |probe| probe.timeout_us);
        let deadline = now + Duration::from_micros(timeout_us);
        let age = self.now / KEY_LIFETIME_US;
        let key = Bytes::from(format!("k{age:04}.{}", random.between(1, workload.keys)));
        let ticket = client.next_ticket;
        client.next_ticket += 1;
        // A probe alternates between puts and reads.
        let mut kind = match client.probe.map(|probe| probe.wanted) {
            Some(None) => ticket % 2 * 999,
            Some(Some((Service::Write | Service::Lease { .. }, _))) => 0,
            Some(Some((Service::Read, _))) => u64::MAX,
            None => random.between(0, 999),
        };
        let mut is = |share: u64| {
            let is = kind < share;
            kind -= if is { 0 } else { share };
            is
        };
        let mut stale = false;
        let changes_rights = self.plan.has_users && !client.is_bound && client.probe.is_none();
        let has_heaps = self.plan.caps.is_some() && client.probe.is_none();
        let raises_limit = self.plan.raises_limit() && client.probe.is_none();
        let limit = self.ledger.value_limit.at(self.ledger.prefix());
        let raises = &mut self.random.raises;
        let wanted = client.probe.and_then(|probe| probe.wanted);
        let mut what = if let Some((Service::Lease { ttl_ms }, _)) = wanted {
            let (operation, held) = leases::keep(client.lease, ttl_ms, self.now, random);
            client.session.call(ticket, operation, deadline);
            What::Lease(held)
        } else if raises_limit && !client.is_bound && raises.happens(40) {
            let bytes = raises.between(limit.saturating_sub(5), limit + 20).min(RAISED_BYTES);
            client.session.call(ticket, AdminCommand::RaiseValueLimit(bytes).operation(), deadline);
            What::Raise
        } else if changes_rights && random.happens(50) {
            client.session.call(ticket, users::change(random), deadline);
            What::Rights
        } else if has_heaps && random.happens(150) {
            client.session.call(ticket, heaps::change(client.lease.map(|held| held.lease), random), deadline);
            What::Heap
        } else if is(workload.puts) {
            let mut value = format!("v{}.{ticket}", self.nodes[index].id).into_bytes();
            let is_near_limit = raises_limit && raises.happens(300);
            let bytes = if is_near_limit {
                raises.between(limit.saturating_sub(2), limit + 1)
            } else {
                workload.value_bytes
            };
            value.resize(value.len().max(bytes as usize), b' ');
            let value = Bytes::from(value);
            let has_condition = client.probe.is_none() && random.happens(200);
            let put = if has_condition {
                txns::put_if(&key, &value, random)
            } else {
                Operation::Put { key: key.clone(), value: value.clone() }
            };
            client.session.call(ticket, put, deadline);
            What::Single(Call::Put(value), None)
        } else if is(workload.deletes) {
            client.session.call(ticket, Operation::Delete { key: key.clone() }, deadline);
            What::Single(Call::Delete, None)
        } else if is(workload.transfers) {
            client.session.call(ticket, txns::transfer(&client.accounts, random), deadline);
            What::Transfer
        } else if is(workload.leases) {
            let (operation, held) = leases::step(client.lease, self.now, random);
            client.session.call(ticket, operation, deadline);
            What::Lease(held)
        } else if is(workload.lists) {
            let rosters = self.ledger.highest_replied();
            if random.happens(50) {
                client.session.call(ticket, Operation::Compact { revision: rosters }, deadline);
                What::Compaction
            } else {
                let mut listing = Listing::new(age, rosters, random);
                if has_heaps && random.happens(700) {
                    listing.vary(random);
                }
                client.session.query(
                    ticket,
                    QueryRequest::Look(listing.query.clone()),
                    Default::default(),
                    deadline,
                );
                What::List(listing.into())
            }
        } else {
            stale = client.probe.is_none() && random.happens(100);
            let consistency = if stale { Consistency::Stale } else { Consistency::Linearizable };
            client.session.read(ticket, key.clone(), consistency, deadline);
            What::Single(Call::Get, None)
        };
        let tick = self.tick();
        if let What::Single(call, number) = &mut what
            && !stale
        {
            *number = Some(self.history.call(index as u64, key.clone(), call.clone(), tick));
        }
        let began = if stale { Slot::ZERO } else { self.ledger.prefix() };
        client.under_way.insert(ticket, UnderWay { caller, key, what, began });
    }

    fn client_ended(
        &mut self,
        index: usize,
        client: &mut ClientProcess,
        ticket: u64,
        ended: CallResult,
        now: Duration,
    ) -> Check {
        let Some(mut call) = client.under_way.remove(&ticket) else {
            return Err(Violation { rule: "I9", what: "a call has ended twice".to_string() });
        };
        self.story.ended(self.now, self.nodes[index].id, &call.key, &ended);
        if let (Ok(At { value: Response::Part(part), .. }), What::List(listing)) = (&ended, &mut call.what)
            && listing.go_on(part)
        {
            // A stall may begin between two pages, so each has as much time as a probe's first.
            let probe_us = client.probe.map_or(0, |probe| probe.timeout_us);
            let deadline = now + Duration::from_micros(self.plan.workload.deadline_us.1.max(probe_us));
            client.session.query(
                ticket,
                QueryRequest::Look(listing.query.clone()),
                Default::default(),
                deadline,
            );
            client.under_way.insert(ticket, call);
            return Ok(());
        }
        if client.watcher.is_denied {
            client.watch(self.ledger.highest_replied());
        }
        let think = self.random.workload.between(0, self.plan.workload.think_us);
        self.set_timer(index, Timer::Think(call.caller), think);
        let tick = self.tick();
        if let Some(probe) = &mut client.probe {
            probe.answered += 1;
            let is_ok = ended.is_ok() || ended == Err(Failure::Refused(Refusal::FULL).into());
            match probe.wanted {
                Some((Service::Read | Service::Write, first_ticket)) if is_ok && ticket >= first_ticket => {
                    probe.left = 0
                }
                Some(_) => {}
                // Another client may compact between two pages of a list (D14).
                None if is_overtaken_list(&call.what, &ended) => {}
                None => {
                    check(is_ok, "I15", || format!("a call that began after the faults ended as {ended:?}"))?
                }
            }
        }
        let number = if let What::Single(_, number) = call.what { number } else { None };
        match ended {
            Ok(answer) => self.client_answered(client, &call, &answer, tick),
            Err(CallError::Unknown) => {
                self.coverage.see(Happening::CallUnknown);
                number.into_iter().for_each(|number| self.history.unknown(number, tick));
                let is_read = matches!(call.what, What::Single(Call::Get, _) | What::List(_));
                check(!is_read, "I9", || "a read ended as unknown".to_string())
            }
            Err(CallError::Failed(failure)) => {
                self.coverage.see(Happening::CallFailed);
                self.coverage.add(Happening::Busy, u64::from(failure == Failure::Busy));
                number.into_iter().for_each(|number| self.history.failed(number, tick));
                match failure {
                    Failure::Refused(Refusal::Denied) => return self.denied(client, call.began),
                    Failure::Refused(Refusal::NoLease) => client.lease = None,
                    Failure::Refused(Refusal::ValueTooLong { limit }) if limit > 0 => {
                        return self.too_long(&call, limit);
                    }
                    Failure::Refused(Refusal::Unsound) if matches!(call.what, What::Raise) => {
                        self.coverage.note_growth(Growth::TooEarly);
                        return Ok(());
                    }
                    // The next page of a list.
                    Failure::Closed if client.is_leaving => return Ok(()),
                    _ => {}
                }
                self.may_fail(&call.what, &failure)
            }
        }
    }
}

/// Whether a list has failed because the revision of its first page was compacted meanwhile.
fn is_overtaken_list(what: &What, ended: &CallResult) -> bool {
    let (What::List(listing), Err(CallError::Failed(Failure::Compacted { oldest }))) = (what, ended) else {
        return false;
    };
    listing.query.revision.is_some_and(|revision| revision < *oldest)
}
