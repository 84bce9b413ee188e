//! Fair scheduling among callers (tenants), so that no user can take all of a process's time or
//! memory. Leaders, learners and gateways use it.
//!
//! [`RoundRobin`] is deficit round robin (Shreedhar and Varghese, "Efficient Fair Queuing using
//! Deficit Round Robin", 1995). Requests wait in queues, which are called *flows*. In each *round*,
//! a flow is served until it has used a fixed amount of work, the *quantum*. Its remaining requests
//! wait for the next round. All work is measured in bytes. It is charged after it is done, because
//! the size of a reply isn't known in advance.
//!
//! The accounting determines the order of requests, never their rate. There is no clock: the
//! scheduler's owner begins the next round as soon as it has capacity for more work.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::command::Operation;
use crate::ids::NodeId;
use crate::rights::Actor;
use crate::tuning::Tuning;

/// Fixed cost of a request, in bytes, in addition to its size.
pub const CALL_BYTES: u64 = 1 << 10;
/// Cost of each key that a request scans, in bytes.
pub const KEY_BYTES: u64 = 32;

/// The quantum of learners and gateways. By default it is 1 MiB, about a millisecond of work.
pub fn quantum_bytes(tuning: &Tuning) -> u64 {
    tuning.batch_bytes.saturating_mul(16)
}

/// Identifies a caller (tenant), which is the unit of fair scheduling. No replicated state depends
/// on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum CallerId {
    /// Callers that this process can't distinguish, such as the anonymous clients of one gateway.
    /// That gateway schedules among them.
    Several,
    /// A user, as a hash of the name.
    User(u128),
    /// All unauthenticated clients at one network address.
    Address(u128),
}

impl CallerId {
    /// The caller for a request that is made as this user. An actor without a name counts as
    /// `Several`.
    pub fn of_actor(actor: Actor<&str>) -> CallerId {
        match actor.name() {
            "" => CallerId::Several,
            name => CallerId::User(xxhash_rust::xxh3::xxh3_128(name.as_bytes())),
        }
    }

    /// The caller that an anonymous client at this address counts as.
    pub fn of_address(address: IpAddr) -> CallerId {
        CallerId::Address(match address {
            IpAddr::V4(address) => address.to_ipv6_mapped().into(),
            IpAddr::V6(address) => address.into(),
        })
    }
}

/// Identifies one queue of the scheduler. Each caller has its own queue. Callers that can't be
/// distinguished share one queue per connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Flow(CallerId, Option<NodeId>);

impl Flow {
    /// The flow of a request that `caller` has sent through the connection with `peer`.
    #[inline]
    pub fn new(caller: CallerId, peer: NodeId) -> Flow {
        Flow(caller, (caller == CallerId::Several).then_some(peer))
    }

    /// The caller whose requests these are.
    pub fn caller(self) -> CallerId {
        self.0
    }
}

/// A caller's usage of a learner. Only learners that speak version 14 or earlier of the wire
/// protocol report it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CallerUsage {
    /// Bytes of the caller's reads.
    pub read_bytes: u64,
    /// Bytes of work that the caller's transactions caused.
    pub work_bytes: u64,
}

/// Whether an operation only renews a session or leases.
pub fn is_keepalive(operation: Operation<&[u8]>) -> bool {
    matches!(operation, Operation::KeepAlive | Operation::Renew { .. })
}

/// Checks a per-user quota on a table, such as the sessions or the leases. The table has space for
/// `max` entries, `all` are in use, and `own` of those are the user's. Returns whether the user may
/// add another entry. Learners use this rule when they apply commands, so it must give the same
/// result in every release.
///
/// A sixteenth of the table is reserved for operators. A user may have three quarters of the
/// entries that the other users leave free. For example, if `max` is 1,600, then 100 entries are
/// reserved, and a single user may have 1,125 of the other 1,500.
pub fn within_quota(own: u64, all: u64, max: u64) -> bool {
    let reserve = max.saturating_sub(1).div_ceil(16);
    own < (max - reserve).saturating_sub(all).saturating_mul(3)
}

/// One flow's usage and waiting requests.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Account<T> {
    /// Bytes of work charged in this round, including any excess carried over from earlier rounds.
    used_bytes: u64,
    /// The waiting requests, each with the bytes of memory that it takes.
    backlog: VecDeque<(T, u64)>,
    /// The total bytes of memory that `backlog` takes.
    queued_bytes: u64,
}

/// A queue of requests `T` for each flow `K`, served by deficit round robin.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RoundRobin<K, T> {
    accounts: BTreeMap<K, Account<T>>,
    /// The flows that have waiting requests, and haven't finished their turn in this round. The
    /// first flow is being served.
    turns: VecDeque<K>,
    /// Bytes of memory that all waiting requests take.
    queued_bytes: u64,
    quantum_bytes: u64,
}

impl<K: Copy + Ord, T> RoundRobin<K, T> {
    /// A scheduler without flows.
    pub fn new(quantum_bytes: u64) -> RoundRobin<K, T> {
        let quantum_bytes = quantum_bytes.max(1);
        RoundRobin { accounts: BTreeMap::new(), turns: VecDeque::new(), queued_bytes: 0, quantum_bytes }
    }

    fn account(&mut self, flow: K) -> &mut Account<T> {
        let new = || Account { used_bytes: 0, backlog: VecDeque::new(), queued_bytes: 0 };
        self.accounts.entry(flow).or_insert_with(new)
    }

    /// Bytes that a new request of `flow` may use without waiting: the rest of the flow's quantum,
    /// or 0 if earlier requests of the flow are waiting.
    pub fn credit(&self, flow: K) -> u64 {
        match self.accounts.get(&flow) {
            None => self.quantum_bytes,
            Some(account) if account.backlog.is_empty() => {
                self.quantum_bytes.saturating_sub(account.used_bytes)
            }
            Some(_) => 0,
        }
    }

    /// Whether `flow` has used its quantum of this round.
    pub fn is_exhausted(&self, flow: K) -> bool {
        self.accounts.get(&flow).is_some_and(|account| account.used_bytes >= self.quantum_bytes)
    }

    /// Charges `flow` for work.
    pub fn charge(&mut self, flow: K, bytes: u64) {
        let account = self.account(flow);
        account.used_bytes = account.used_bytes.saturating_add(bytes);
    }

    /// Adds a request that takes `bytes` of memory to the back of its flow's queue.
    pub fn push_back(&mut self, flow: K, request: T, bytes: u64) {
        self.reserve(flow, bytes).push_back((request, bytes));
    }

    /// Adds a request that takes `bytes` of memory to the front of its flow's queue.
    pub fn push_front(&mut self, flow: K, request: T, bytes: u64) {
        self.reserve(flow, bytes).push_front((request, bytes));
    }

    fn reserve(&mut self, flow: K, bytes: u64) -> &mut VecDeque<(T, u64)> {
        self.queued_bytes += bytes;
        let account = self.account(flow);
        account.queued_bytes += bytes;
        &mut account.backlog
    }

    /// Removes and returns the next request of this round, or `None` if the round is over. Charge
    /// the request's work before calling `pop` again.
    pub fn pop(&mut self) -> Option<(K, T)> {
        loop {
            let flow = *self.turns.front()?;
            if let Some(account) = self.accounts.get_mut(&flow)
                && account.used_bytes < self.quantum_bytes
                && let Some((request, bytes)) = account.backlog.pop_front()
            {
                account.queued_bytes -= bytes;
                self.queued_bytes -= bytes;
                return Some((flow, request));
            }
            self.end_turn();
        }
    }

    /// Ends the turn of the flow whose request was popped last.
    pub fn end_turn(&mut self) {
        self.turns.pop_front();
    }

    /// Begins a round, and returns the number of flows that have waiting requests.
    ///
    /// A flow that has exceeded its quantum carries the excess over. For example, a flow that has
    /// used three quanta in one round sits out the next two rounds. But rounds in which all waiting
    /// flows would sit out are skipped, so a flow waits only if another flow benefits.
    pub fn next_round(&mut self) -> usize {
        let waiting = self.accounts.values().filter(|account| !account.backlog.is_empty());
        let min_used = waiting.map(|account| account.used_bytes).min().unwrap_or(u64::MAX);
        let granted = min_used.max(self.quantum_bytes);
        self.turns.clear();
        self.accounts.retain(|flow, account| {
            account.used_bytes = account.used_bytes.saturating_sub(granted);
            self.turns.extend((!account.backlog.is_empty()).then_some(*flow));
            account.used_bytes > 0 || !account.backlog.is_empty()
        });
        self.turns.len()
    }

    /// The next request of `flow`, and the bytes of memory that the flow's whole backlog takes.
    pub fn backlog(&self, flow: K) -> Option<(&T, u64)> {
        let account = self.accounts.get(&flow)?;
        account.backlog.front().map(|(first, _)| (first, account.queued_bytes))
    }

    /// Bytes of memory that all waiting requests take.
    #[inline]
    pub fn queued_bytes(&self) -> u64 {
        self.queued_bytes
    }

    /// Whether no request waits, and no flow has been charged in this round.
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.accounts.is_empty()
    }

    /// Drops the waiting requests for which `is_kept` returns false.
    pub fn retain(&mut self, is_kept: impl Fn(&T) -> bool) {
        for account in self.accounts.values_mut() {
            account.backlog.retain(|(request, _)| is_kept(request));
            account.queued_bytes = account.backlog.iter().map(|(_, bytes)| bytes).sum();
        }
        self.queued_bytes = self.accounts.values().map(|account| account.queued_bytes).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each flow queues 1,000 requests of its cost. Returns how many of them these rounds serve.
    fn served<const N: usize>(costs: [u64; N], rounds: usize) -> [u64; N] {
        let (mut queue, mut counts) = (RoundRobin::new(100), [0; N]);
        (0..1_000 * N).for_each(|number| queue.push_back(number % N, (), 1));
        for _ in 0..rounds {
            assert_eq!(queue.next_round(), N);
            while let Some((flow, ())) = queue.pop() {
                queue.charge(flow, costs[flow]);
                counts[flow] += 1;
            }
        }
        assert_eq!(queue.queued_bytes(), 1_000 * N as u64 - counts.iter().sum::<u64>());
        counts
    }

    #[test]
    fn a8_flows_get_equal_work_and_no_round_is_idle() {
        assert_eq!(served([10, 50, 400], 20), [200, 40, 5], "A8: equal work, whatever a request costs");
        assert_eq!(served([1 << 30], 20), [20], "A8: an overdraft delays a lone flow");
    }

    #[test]
    fn a8_a_modest_flow_overtakes_a_backlog_but_not_its_own() {
        let mut queue = RoundRobin::new(100);
        queue.charge('a', 30);
        assert_eq!(queue.credit('a'), 70);
        queue.push_back('a', 1, 5);
        queue.push_back('a', 2, 6);
        assert_eq!((queue.credit('a'), queue.credit('b'), queue.backlog('a')), (0, 100, Some((&1, 11))));
        queue.retain(|request| *request == 2);
        assert_eq!((queue.queued_bytes(), queue.next_round(), queue.pop()), (6, 1, Some(('a', 2))));
        queue.charge('b', u64::MAX);
        assert_eq!((queue.next_round(), queue), (0, RoundRobin::new(100)), "I14: idle flows are forgotten");
    }

    #[test]
    fn quotas_leave_entries_for_other_users_and_for_operators() {
        let taken = |max| {
            let mut all = 0;
            [(); 4].map(|()| {
                let own = (0..).find(|own| !within_quota(*own, all + own, max)).unwrap();
                all += own;
                own
            })
        };
        assert_eq!([1, 2, 20].map(taken), [[1, 0, 0, 0], [1, 0, 0, 0], [14, 3, 1, 0]]);
    }
}
