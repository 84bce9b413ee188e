//! Backward compatibility: keeps the old path of [`crate::fair_scheduling`], and the rate limiter
//! [`Budget`], for users of the public API. Synod's own processes use
//! [`RoundRobin`](crate::fair_scheduling::RoundRobin) instead.
//!
//! `Budget` is a token bucket for each caller (tenant), and limits rates only while several callers
//! are active. Work is measured in bytes, and adds to the caller's *debt*. A periodic *tick* pays
//! off some of the debt. A caller is throttled while its debt exceeds a fixed *credit* and another
//! caller is waiting. Limits are multiples of a *quantum* of bytes, which the public names call a
//! turn.

use std::collections::BTreeMap;

pub use crate::fair_scheduling::{
    CALL_BYTES, CallerId as Who, CallerUsage as Taken, KEY_BYTES, is_keepalive as is_upkeep,
    within_quota as has_place,
};
use crate::tuning::Tuning;

/// Milliseconds between two ticks.
pub const TICK_MS: u64 = 2;
/// A caller counts as waiting for this many ticks after a request, because it will probably send
/// another request.
pub const WAITING_TICKS: u64 = 25;
/// Maximum size of a quantum: about the work that a single put causes in all processes together.
const QUANTUM_BYTES: u64 = 24 << 10;
/// Cost of a new session, in quanta. It is high because it includes the connections that a new
/// client opens to many processes.
pub const OPEN_TURNS: u64 = 16;
/// A caller's credit: the burst that it may use without being throttled, in quanta.
const CREDIT_QUANTA: u64 = 128;
/// Maximum debt of a caller, in quanta.
const MAX_DEBT_QUANTA: u64 = 2_000;
/// Maximum ticks that a caller's debt adds to its retry delay. A longer delay could be needless,
/// because the throttling ends as soon as the other callers become idle.
const MAX_RETRY_TICKS: u64 = 125;
/// If a caller has many deferred requests, their retries are spread over up to this many additional
/// ticks. Early retries would be refused again, and refusals also cost work.
const SPREAD_TICKS: u64 = 1_000;
/// In each tick, every caller may use this many times as much as the lightest waiting caller.
const USAGE_FACTOR: u64 = 4;

/// One caller's usage, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Account {
    /// Work that ticks haven't paid off yet.
    debt: u64,
    /// Usage in about the last eight ticks: an exponentially decaying sum.
    recent_usage: u64,
    /// The size of the deferred requests whose retry isn't due yet.
    deferred: u64,
    /// The debt that `advance` has paid off since the last tick.
    advanced: u64,
    /// The remaining ticks for which the caller counts as waiting.
    waiting_ticks: u64,
}

/// A rate limiter: one account for each recently active caller.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Budget<K> {
    accounts: BTreeMap<K, Account>,
    quantum_bytes: u64,
}

impl<K: Copy + Ord> Budget<K> {
    /// Creates a rate limiter without accounts. The quantum is at most half of a batch, which
    /// leaves the other half to other callers.
    pub fn new(tuning: &Tuning) -> Budget<K> {
        Budget { accounts: BTreeMap::new(), quantum_bytes: (tuning.batch_bytes / 2).clamp(64, QUANTUM_BYTES) }
    }

    /// The size of a quantum, in bytes.
    pub fn turn_bytes(&self) -> u64 {
        self.quantum_bytes
    }

    /// Whether several callers are active. Work is counted, and ticks are needed, only in that
    /// case.
    pub fn is_shared(&self) -> bool {
        self.accounts.len() > 1
    }

    /// Charges `caller` for a request, and marks the caller as waiting.
    pub fn call(&mut self, caller: K, bytes: u64) {
        self.take(caller, bytes, bytes).waiting_ticks = WAITING_TICKS;
    }

    /// Marks `caller` as waiting and counts its usage, but adds no debt, because another process
    /// charges for this work.
    pub fn meet(&mut self, caller: K, bytes: u64) {
        self.take(caller, bytes, 0).waiting_ticks = WAITING_TICKS;
    }

    /// Charges `caller` without marking it as waiting. This is for work that should throttle no
    /// other caller, such as a renewal.
    pub fn charge(&mut self, caller: K, bytes: u64) {
        self.take(caller, bytes, bytes);
    }

    /// Returns the account of `caller`. If several callers are active, first adds `bytes` to its
    /// usage and `debt` to its debt.
    fn take(&mut self, caller: K, bytes: u64, debt: u64) -> &mut Account {
        let is_shared = self.is_shared();
        let account = self.accounts.entry(caller).or_default();
        if is_shared {
            account.debt = account.debt.saturating_add(debt).min(MAX_DEBT_QUANTA * self.quantum_bytes);
            account.recent_usage = account.recent_usage.saturating_add(bytes);
        }
        account
    }

    /// Whether `caller` is throttled: its debt exceeds its credit, and another caller is waiting.
    pub fn is_beyond(&self, caller: K) -> bool {
        self.is_beyond_with(caller, 0)
    }

    /// Whether `caller` would be throttled after `bytes` of additional work.
    pub fn is_beyond_with(&self, caller: K, bytes: u64) -> bool {
        self.accounts.get(&caller).is_some_and(|own| own.debt + bytes > CREDIT_QUANTA * self.quantum_bytes)
            && self.accounts.iter().any(|(other, account)| *other != caller && account.waiting_ticks > 0)
    }

    /// If `caller` is throttled, defers a request of this size, and returns its retry delay in
    /// milliseconds.
    pub fn put_off(&mut self, caller: K, bytes: u64) -> Option<u64> {
        let (is_beyond, quantum) = (self.is_beyond(caller), self.quantum_bytes);
        let own = self.accounts.get_mut(&caller).filter(|_| is_beyond)?;
        own.deferred = (own.deferred + bytes.min(quantum)).min(SPREAD_TICKS * quantum);
        Some(
            ((own.debt.div_ceil(quantum) - CREDIT_QUANTA).min(MAX_RETRY_TICKS) + own.deferred / quantum)
                * TICK_MS,
        )
    }

    /// Pays off one quantum of `caller`'s debt ahead of the next tick, which then pays off that
    /// much less. Does nothing if the remaining debt would still exceed the caller's credit.
    pub fn advance(&mut self, caller: K) {
        let quantum = self.quantum_bytes;
        if let Some(own) =
            self.accounts.get_mut(&caller).filter(|own| own.debt <= (CREDIT_QUANTA + 1) * quantum)
        {
            own.debt = own.debt.saturating_sub(quantum);
            own.advanced += quantum;
        }
    }

    /// Pays off a share of every debt. Call this every [`TICK_MS`] while several callers are
    /// active.
    pub fn tick(&mut self) {
        let quantum = self.quantum_bytes;
        let waiting = || self.accounts.values().filter(|account| account.waiting_ticks > 0);
        let within_credit = waiting().filter(|account| account.debt <= CREDIT_QUANTA * quantum);

        // This tick pays off the same `share` of every debt. To protect the light callers, each
        // waiting caller that is within its credit sets an upper limit for the share, its
        // `allowance`. The allowance is a multiple of that caller's own usage per tick, but at
        // least a minimum that grows with the time since its last request. The minimum stays at one
        // quantum for the first ticks, because that request may still be in progress.
        let allowance = |account: &Account| {
            (account.recent_usage / 8 * USAGE_FACTOR)
                .max((WAITING_TICKS - account.waiting_ticks).saturating_sub(1).max(1) * quantum)
        };
        // If all waiting callers have exceeded their credit, throttling them has no benefit, so the
        // smallest debt is paid off completely.
        let share =
            within_credit.map(allowance).min().or_else(|| waiting().map(|account| account.debt).min());
        let share = share.unwrap_or(u64::MAX);

        self.accounts.retain(|_, account| {
            account.debt =
                account.debt.saturating_sub(share.saturating_sub(std::mem::take(&mut account.advanced)));
            account.deferred = account.deferred.saturating_sub(share);
            account.recent_usage -= account.recent_usage / 8;
            account.waiting_ticks = account.waiting_ticks.saturating_sub(1);
            account.debt > 0 || account.waiting_ticks > 0
        });

        if !self.is_shared() {
            self.clear();
        }
    }

    /// Forgets all accounts.
    pub fn clear(&mut self) {
        self.accounts.clear();
    }
}
