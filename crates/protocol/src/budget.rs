//! The budget of each caller. Leaders, learners and gateways use it to share their time.
//!
//! All work counts in bytes, and adds to what its caller owes. A caller that owes more than its
//! credit is *beyond*, and must wait, but only while another caller waits for answers too. Each
//! tick takes a share off the debt, and the most modest of those who wait decides how much:
//!
//! * four times what it takes itself, so callers that are about equally busy don't slow each other;
//! * or a *turn* for each tick since its last call, so a rare caller costs little.
//!
//! Absent on purpose: a clock.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::command::Operation;
use crate::rights::Actor;
use crate::tuning::Tuning;

/// Milliseconds between two ticks.
pub const TICK_MS: u64 = 2;
/// Bytes that a call counts beside its own.
pub const CALL_BYTES: u64 = 1 << 10;
/// Bytes that a key counts which is looked at.
pub const KEY_BYTES: u64 = 32;
/// Ticks after a call for which its caller counts as waiting: it will probably call again.
pub const WAITING_TICKS: u64 = 25;
/// Most bytes of a turn: about as much work as a lone put causes in all processes.
const TURN_BYTES: u64 = 24 << 10;
/// Turns that a new session counts: its client has made connections to many processes.
pub const OPEN_TURNS: u64 = 16;
/// A caller may take so many turns at once.
const CREDIT_TURNS: u64 = 128;
/// Nobody owes more turns than these.
const DEBT_TURNS: u64 = 2_000;
/// Most ticks until a caller should ask again: the others may have left by then.
const RETRY_TICKS: u64 = 125;
/// Very many calls are spread over so many more ticks: telling them to wait is work too.
const SPREAD_TICKS: u64 = 1_000;
/// So many times what the most modest caller takes may every caller take.
const TIMES: u64 = 4;

/// A caller of the daemons. No replicated state depends on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Who {
    /// Callers that can't be told apart here, and are never slowed: their gateway counts them.
    Several,
    /// A user, as a hash of the name.
    User(u128),
    /// All clients at an address that act for no user.
    Address(u128),
}

impl Who {
    /// Who acts for this actor.
    pub fn of(actor: Actor<&str>) -> Who {
        match actor.name() {
            "" => Who::Several,
            name => Who::User(xxhash_rust::xxh3::xxh3_128(name.as_bytes())),
        }
    }

    /// Who calls from this address.
    pub fn at(address: IpAddr) -> Who {
        Who::Address(match address {
            IpAddr::V4(address) => address.to_ipv6_mapped().into(),
            IpAddr::V6(address) => address.into(),
        })
    }
}

/// What a caller took of a learner, and the leader can't see.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Taken {
    /// Bytes of its reads. They show that it waits, and how modest it is.
    pub read_bytes: u64,
    /// Bytes of its transactions' work. It owes them.
    pub work_bytes: u64,
}

/// Whether an operation only keeps something alive. That slows nobody else.
pub fn is_upkeep(operation: Operation<&[u8]>) -> bool {
    matches!(operation, Operation::KeepAlive | Operation::Renew { .. })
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
    /// What it got since the last tick.
    advanced: u64,
    /// Ticks for which it still counts as waiting.
    waiting_ticks: u64,
}

/// The accounts of all callers that took something lately.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Budget<K> {
    accounts: BTreeMap<K, Account>,
    turn_bytes: u64,
}

impl<K: Copy + Ord> Budget<K> {
    /// A turn leaves half of a batch to others.
    pub fn new(tuning: &Tuning) -> Budget<K> {
        Budget { accounts: BTreeMap::new(), turn_bytes: (tuning.batch_bytes / 2).clamp(64, TURN_BYTES) }
    }

    /// Bytes of a turn.
    pub fn turn_bytes(&self) -> u64 {
        self.turn_bytes
    }

    /// Whether there are several callers. Only then work counts, and ticks are needed.
    pub fn is_shared(&self) -> bool {
        self.accounts.len() > 1
    }

    /// Work for which `who` waits.
    pub fn call(&mut self, who: K, bytes: u64) {
        self.take(who, bytes, bytes).waiting_ticks = WAITING_TICKS;
    }

    /// The same for work that another process counts as owed.
    pub fn meet(&mut self, who: K, bytes: u64) {
        self.take(who, bytes, 0).waiting_ticks = WAITING_TICKS;
    }

    /// Work for which nobody else should be slowed, such as a renewal.
    pub fn charge(&mut self, who: K, bytes: u64) {
        self.take(who, bytes, bytes);
    }

    fn take(&mut self, who: K, bytes: u64, owed: u64) -> &mut Account {
        let counts = self.is_shared();
        let account = self.accounts.entry(who).or_default();
        if counts {
            account.owed = account.owed.saturating_add(owed).min(DEBT_TURNS * self.turn_bytes);
            account.lately = account.lately.saturating_add(bytes);
        }
        account
    }

    /// Whether `who` must wait.
    pub fn is_beyond(&self, who: K) -> bool {
        self.is_beyond_with(who, 0)
    }

    /// Whether `who` would have to wait after so many more bytes.
    pub fn is_beyond_with(&self, who: K, bytes: u64) -> bool {
        self.accounts.get(&who).is_some_and(|own| own.owed + bytes > CREDIT_TURNS * self.turn_bytes)
            && self.accounts.iter().any(|(other, account)| *other != who && account.waiting_ticks > 0)
    }

    /// If `who` must wait: the milliseconds after which a call of so many bytes should come again.
    pub fn put_off(&mut self, who: K, bytes: u64) -> Option<u64> {
        let (is_beyond, turn) = (self.is_beyond(who), self.turn_bytes);
        let own = self.accounts.get_mut(&who).filter(|_| is_beyond)?;
        own.put_off = (own.put_off + bytes.min(turn)).min(SPREAD_TICKS * turn);
        Some(((own.owed.div_ceil(turn) - CREDIT_TURNS).min(RETRY_TICKS) + own.put_off / turn) * TICK_MS)
    }

    /// Gives `who` a turn before the tick, if that ends its waiting. The tick gives so much less.
    pub fn advance(&mut self, who: K) {
        let turn = self.turn_bytes;
        if let Some(own) = self.accounts.get_mut(&who).filter(|own| own.owed <= (CREDIT_TURNS + 1) * turn) {
            own.owed = own.owed.saturating_sub(turn);
            own.advanced += turn;
        }
    }

    /// [`TICK_MS`] have passed.
    pub fn tick(&mut self) {
        let turn = self.turn_bytes;
        let waiting = || self.accounts.values().filter(|account| account.waiting_ticks > 0);
        let within = waiting().filter(|account| account.owed <= CREDIT_TURNS * turn);
        // The first ticks give one turn each: that call may still be under way.
        let allows = |it: &Account| {
            (it.lately / 8 * TIMES).max((WAITING_TICKS - it.waiting_ticks).saturating_sub(1).max(1) * turn)
        };
        // If all who wait are beyond, nobody gains by their waiting.
        let share = within.map(allows).min().or_else(|| waiting().map(|account| account.owed).min());
        let share = share.unwrap_or(u64::MAX);
        self.accounts.retain(|_, account| {
            account.owed =
                account.owed.saturating_sub(share.saturating_sub(std::mem::take(&mut account.advanced)));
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
    /// A turn is 24 calls.
    fn served<const N: usize>(wanted: [(u64, u64); N]) -> [u64; N] {
        let (mut budget, mut got) = (Budget::new(&Tuning::default()), [0; N]);
        for tick in 0..TICKS {
            for (who, (calls, _)) in wanted.iter().enumerate().filter(|(_, (_, every))| tick % every == 0) {
                for _ in 0..calls / 10 {
                    if budget.put_off(who, 0).is_none() {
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
        assert_eq!(served([(500, 1), (10, 1)]), [8, 100], "a greedy caller gets its share");
        assert_eq!(served([(500, 1), (500, 1), (10, 1)]), [8, 8, 100], "so do two");
        assert!(matches!(served([(500, 1), (10, 10)]), [15..25, 100]), "more beside a rarer one");
        assert!(matches!(served([(500, 1), (10, 500)]), [97..=100, 100]), "a call in a second costs little");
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
