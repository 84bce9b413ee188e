//! The budget of each caller. Learners and gateways use it to share their time.
//!
//! All work counts in bytes, and adds to what its caller owes. Each tick takes a share off that. A
//! caller that owes more than its credit is *beyond*, and must wait, but only while another caller
//! waits for answers too. The share is at least four times what the most modest of them takes, so
//! callers that are about equally busy don't slow each other. Absent on purpose: a clock.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::rights::Actor;

/// Milliseconds between two ticks.
pub const TICK_MS: u64 = 2;
/// Bytes that a call counts beside its own.
pub const CALL_BYTES: u64 = 1 << 10;
/// Bytes that a key counts which is looked at.
pub const KEY_BYTES: u64 = 32;
/// Ticks after a call for which its caller counts as waiting: it will probably call again.
pub const WAITING_TICKS: u64 = 25;
/// A caller may take the shares of so many ticks at once.
const CREDIT_TICKS: u64 = 64;
/// Nobody owes the shares of more ticks than these.
pub const DEBT_TICKS: u64 = 1_000;
/// Most ticks until a caller should ask again: the others may have left by then.
const RETRY_TICKS: u64 = 125;
/// So many times what the most modest caller takes may every caller take.
const TIMES: u64 = 4;

/// A user, as a hash of the name. It is a part of the replicated state, and never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Who(pub u32);

impl Who {
    /// Whoever may do everything.
    pub const OPERATOR: Who = Who(0);

    /// The user of an actor, if it has one.
    #[inline]
    pub fn of(actor: Actor<&str>) -> Option<Who> {
        let (Actor::User(user) | Actor::Login { user, .. }) = actor else { return None };
        Some(Who((xxhash_rust::xxh3::xxh3_64(user.as_bytes()) as u32).max(1)))
    }
}

/// Whether a user who has `own` places of a table may take one more, while `all` of `most` are
/// taken. A sixteenth is kept for operators. A user gets three quarters of what the others leave.
/// Replicated commands depend on this rule.
pub fn has_place(own: u64, all: u64, most: u64) -> bool {
    let reserve = most.saturating_sub(1).div_ceil(16);
    own < (most - reserve).saturating_sub(all).saturating_mul(3)
}

/// What one caller has taken, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Account {
    owed: u64,
    /// What it took in about the last eight ticks.
    lately: u64,
    /// Calls that were told to come again, and haven't had their time.
    put_off: u64,
    /// Ticks for which it still counts as waiting.
    waiting_ticks: u64,
}

/// The accounts of all callers that took something lately.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Budget<K> {
    accounts: BTreeMap<K, Account>,
    /// Bytes that every caller may take in a tick.
    share: u64,
}

impl<K: Copy + Ord> Budget<K> {
    /// Every caller may take so many bytes in a second, whoever waits.
    pub fn new(bytes_per_s: u64) -> Budget<K> {
        Budget { accounts: BTreeMap::new(), share: (bytes_per_s / (1_000 / TICK_MS)).clamp(1, 1 << 40) }
    }

    /// Whether nobody has an account.
    pub fn is_empty(&self) -> bool {
        self.accounts.is_empty()
    }

    /// Whether there are several callers. Only then work counts, and ticks are needed.
    pub fn is_shared(&self) -> bool {
        self.accounts.len() > 1
    }

    /// Work for which `who` waits.
    pub fn call(&mut self, who: K, bytes: u64) {
        self.take(who, bytes).waiting_ticks = WAITING_TICKS;
    }

    /// Work for which nobody else should be slowed, such as a renewal.
    pub fn charge(&mut self, who: K, bytes: u64) {
        self.take(who, bytes);
    }

    fn take(&mut self, who: K, bytes: u64) -> &mut Account {
        let bytes = if self.is_shared() { bytes } else { 0 };
        let account = self.accounts.entry(who).or_default();
        account.owed = account.owed.saturating_add(bytes).min(DEBT_TICKS * self.share);
        account.lately = account.lately.saturating_add(bytes);
        account
    }

    /// Whether `who` must wait.
    pub fn is_beyond(&self, who: K) -> bool {
        self.accounts.get(&who).is_some_and(|own| own.owed > CREDIT_TICKS * self.share)
            && self.accounts.iter().any(|(other, account)| *other != who && account.waiting_ticks > 0)
    }

    /// If `who` must wait: the milliseconds after which this call should come again.
    pub fn put_off(&mut self, who: K) -> Option<u64> {
        let (is_beyond, share) = (self.is_beyond(who), self.share);
        let own = self.accounts.get_mut(&who).filter(|_| is_beyond)?;
        own.put_off = (own.put_off + CALL_BYTES).min(RETRY_TICKS * share);
        Some(((own.owed + own.put_off).div_ceil(share) - CREDIT_TICKS).min(RETRY_TICKS) * TICK_MS)
    }

    /// [`TICK_MS`] have passed.
    pub fn tick(&mut self) {
        let waiting = || self.accounts.values().filter(|account| account.waiting_ticks > 0);
        let within = waiting().filter(|account| account.owed <= CREDIT_TICKS * self.share);
        let modest = within.map(|account| account.lately / 8 * TIMES).min();
        // If all who wait are beyond, nobody gains by their waiting.
        let share = modest.or_else(|| waiting().map(|account| account.owed).min());
        let share = share.unwrap_or(u64::MAX).max(self.share);
        self.accounts.retain(|_, account| {
            account.owed = account.owed.saturating_sub(share);
            account.put_off = account.put_off.saturating_sub(share);
            account.lately -= account.lately / 8;
            account.waiting_ticks = account.waiting_ticks.saturating_sub(1);
            account.owed > 0 || account.waiting_ticks > 0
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

#[cfg(test)]
mod tests {
    use super::*;

    const TICKS: u64 = 2_000;

    /// Each caller wants so many calls in every so-manyth tick. Returns the percent that it gets.
    /// The share is 50 calls in a tick.
    fn served<const N: usize>(wanted: [(u64, u64); N]) -> [u64; N] {
        let (mut budget, mut got) = (Budget::new(50 * CALL_BYTES * 1_000 / TICK_MS), [0; N]);
        for tick in 0..TICKS {
            for (who, (calls, _)) in wanted.iter().enumerate().filter(|(_, (_, every))| tick % every == 0) {
                for _ in 0..calls / 10 {
                    if budget.put_off(who).is_none() {
                        budget.call(who, 10 * CALL_BYTES);
                        got[who] += 10;
                    }
                }
            }
            if budget.is_shared() {
                budget.tick();
            }
        }
        std::array::from_fn(|who| 100 * got[who] * wanted[who].1 / (wanted[who].0 * TICKS))
    }

    #[test]
    fn a_budget_binds_only_while_a_modest_caller_waits() {
        assert_eq!(served([(500, 1)]), [100], "a lone caller");
        assert_eq!(served([(500, 1), (200, 1)]), [100, 100], "two that are about equally busy");
        assert_eq!(served([(500, 1), (10, 1)]), [10, 100], "a greedy caller gets its share");
        assert_eq!(served([(500, 1), (500, 1), (10, 10)]), [10, 10, 100], "so do two");
        assert_eq!(served([(500, 1), (10, 500)]), [96, 100], "a call in a second costs little");
    }

    #[test]
    fn users_leave_places_for_one_another_and_for_operators() {
        let taken = |most| {
            let mut all = 0;
            [(); 4].map(|()| {
                let own = (0..).find(|own| !has_place(*own, all + own, most)).unwrap();
                all += own;
                own
            })
        };
        assert_eq!([1, 2, 20].map(taken), [[1, 0, 0, 0], [1, 0, 0, 0], [14, 3, 1, 0]]);
    }
}
