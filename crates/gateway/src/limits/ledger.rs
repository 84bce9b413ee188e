//! Decides which response gets memory from the [response budget](super::response_budget) next.
//!
//! Each tenant's waiting responses form a FIFO queue, and the tenants take turns in round-robin
//! order. If the next response doesn't fit, freed memory is saved for it, so it can't starve. Later
//! responses may *overtake* it only with a spare part of the budget that even the largest response
//! doesn't need. This is backfilling, as in the EASY scheduler (Lifka, 1995).
//!
//! Each tenant must leave memory free in proportion to the memory that it holds, so that others
//! find some at once (rule A8). These are the dynamic thresholds of Choudhury and Hahne (1998).

use std::collections::{BTreeMap, HashMap, VecDeque};

use tokio::sync::oneshot;

/// A tenant may have this many responses in flight even if they exceed its allowance. Otherwise,
/// with a small memory quota, one slow client would hold up all other clients of its tenant.
const MIN_RESPONSES: usize = 4;
/// A response up to this size may overtake the waiting responses of its own tenant too.
const MODEST_BYTES: usize = 64 << 10;

/// The size of the largest share of a budget. Of the other three elevenths, one is that share's
/// margin, and two are the spare part.
pub(super) fn max_share_bytes(total_bytes: usize) -> usize {
    total_bytes / 11 * 8
}

/// The memory that one response holds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Holding {
    pub(super) bytes: usize,
    /// The part of `bytes` that comes from the spare part of the budget.
    pub(super) spare_bytes: usize,
}

/// A response's request for memory.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    /// Identifies the tenant.
    pub(super) account: u64,
    /// The memory that the response wants to hold in total.
    pub(super) bytes: usize,
    /// The tenant's other responses must hold less than this.
    pub(super) allowance: usize,
}

#[derive(Debug)]
struct Waiter {
    claim: Claim,
    granted: oneshot::Sender<Holding>,
}

/// One tenant's use of the budget.
#[derive(Debug, Default)]
struct Account {
    bytes: usize,
    /// The number of responses that hold memory.
    responses: usize,
    /// The waiting responses, by their tickets.
    waiting: BTreeMap<u64, Waiter>,
}

/// Who holds how much of the budget, and who waits for it.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    total_bytes: usize,
    /// The memory quota of each tenant.
    quota_bytes: usize,
    used_bytes: usize,
    /// The part of `used_bytes` that responses have taken by overtaking.
    spare_bytes: usize,
    /// The tenants that hold memory or wait for it.
    accounts: HashMap<u64, Account>,
    /// The tenants with waiting responses, in the order of their turns.
    turns: VecDeque<u64>,
    /// Whether a response waits for the budget itself, and not only for its tenant's allowance.
    is_blocked: bool,
    last_ticket: u64,
}

impl Ledger {
    pub(super) fn new(total_bytes: usize, quota_bytes: usize) -> Ledger {
        Ledger { total_bytes, quota_bytes, ..Ledger::default() }
    }

    /// Whether no response holds memory or waits for it.
    pub(super) fn is_idle(&self) -> bool {
        self.accounts.is_empty()
    }

    pub(super) fn has_waiters(&self) -> bool {
        !self.turns.is_empty()
    }

    /// Whether any response waits for memory that this tenant could free.
    pub(super) fn is_contested(&self, account: u64) -> bool {
        self.accounts
            .get(&account)
            .is_some_and(|own| own.bytes > 0 && (self.is_blocked || !own.waiting.is_empty()))
    }

    /// Whether three quarters of the budget are free and aren't being saved for a waiting response,
    /// and the tenant holds less than `max_bytes`.
    pub(super) fn has_plenty(&self, account: u64, max_bytes: usize) -> bool {
        !self.is_blocked
            && self.used_bytes <= self.total_bytes / 4
            && self.others(account, Holding::default()).0 < max_bytes
    }

    /// Raises `held` to the claim, if that is possible without waiting. `has_turn` says that the
    /// response has waited for its turn already, so that it doesn't overtake anybody by growing.
    pub(super) fn try_grow(&mut self, claim: Claim, held: Holding, has_turn: bool) -> Option<Holding> {
        if !self.is_allowed(claim, held) || !self.fits(claim, held) {
            return None;
        }

        let is_behind_own = self.accounts.get(&claim.account).is_some_and(|own| !own.waiting.is_empty());
        if has_turn || !(is_behind_own || self.is_blocked) {
            return Some(self.grow(claim, held));
        }
        let may_overtake = (!is_behind_own || claim.bytes <= MODEST_BYTES) && self.has_spare(claim, held);
        may_overtake.then(|| self.overtake(claim, held))
    }

    /// Raises `held` to the claim, even if the budget is exhausted.
    pub(super) fn grow(&mut self, claim: Claim, held: Holding) -> Holding {
        let account = self.accounts.entry(claim.account).or_default();
        account.bytes += claim.bytes - held.bytes;
        account.responses += usize::from(held.bytes == 0);
        self.used_bytes += claim.bytes - held.bytes;
        Holding { bytes: claim.bytes, ..held }
    }

    /// Lowers `held` to `bytes`, and passes the freed memory on to the waiting responses.
    pub(super) fn shrink(&mut self, account: u64, held: Holding, bytes: usize) -> Holding {
        let kept = Holding { bytes, spare_bytes: held.spare_bytes.min(bytes) };
        self.used_bytes -= held.bytes - kept.bytes;
        self.spare_bytes -= held.spare_bytes - kept.spare_bytes;

        let own = self.accounts.get_mut(&account).expect("I14: a tenant that holds memory has an account");
        own.bytes -= held.bytes - kept.bytes;
        own.responses -= usize::from(bytes == 0);
        if own.bytes == 0 && own.waiting.is_empty() {
            self.accounts.remove(&account);
        }

        self.serve_waiters();
        kept
    }

    /// Returns a number that places a response behind all earlier responses of its tenant.
    pub(super) fn next_ticket(&mut self) -> u64 {
        self.last_ticket += 1;
        self.last_ticket
    }

    /// Queues a response that holds no memory. A response that waited while holding memory could
    /// cause a deadlock.
    pub(super) fn enqueue(&mut self, ticket: u64, claim: Claim) -> oneshot::Receiver<Holding> {
        let (granted, receiver) = oneshot::channel();
        let own = self.accounts.entry(claim.account).or_default();
        if own.waiting.is_empty() {
            self.turns.push_back(claim.account);
        }
        own.waiting.insert(ticket, Waiter { claim, granted });

        self.serve_waiters();
        receiver
    }

    /// Removes a response from the queue, if it is still there.
    pub(super) fn leave(&mut self, account: u64, ticket: u64) {
        let Some(own) = self.accounts.get_mut(&account) else { return };
        if own.waiting.remove(&ticket).is_none() {
            return;
        }

        if own.waiting.is_empty() {
            self.turns.retain(|other| *other != account);
            if own.bytes == 0 {
                self.accounts.remove(&account);
            }
        }
        self.serve_waiters();
    }

    /// Grants memory to all waiting responses that may have it now.
    fn serve_waiters(&mut self) {
        let nothing = Holding::default();
        self.is_blocked = false;

        let mut index = 0;
        while let Some(&account) = self.turns.get(index) {
            let first = self.accounts.get(&account).and_then(|own| own.waiting.first_key_value());
            let claim = first.expect("A8: a tenant that has a turn has a waiting response").1.claim;

            // A tenant at its own limit keeps its place, but holds up no other tenant.
            if !self.is_allowed(claim, nothing) {
                index += 1;
                continue;
            }
            if !self.fits(claim, nothing) || (self.is_blocked && !self.has_spare(claim, nothing)) {
                self.is_blocked = true;
                index += 1;
                continue;
            }

            let holding =
                if self.is_blocked { self.overtake(claim, nothing) } else { self.grow(claim, nothing) };
            let waiting = &mut self.accounts.entry(account).or_default().waiting;
            if let Some((_, waiter)) = waiting.pop_first() {
                // This can't fail, because a response leaves the queue before it stops listening.
                let _ = waiter.granted.send(holding);
            }
            self.turns.remove(index);
            if !waiting.is_empty() {
                self.turns.push_back(account);
            }
        }
    }

    fn overtake(&mut self, claim: Claim, held: Holding) -> Holding {
        let more = claim.bytes - held.bytes;
        self.spare_bytes += more;
        Holding { spare_bytes: held.spare_bytes + more, ..self.grow(claim, held) }
    }

    /// The bytes and the number of a tenant's responses, apart from the one that holds `held`.
    fn others(&self, account: u64, held: Holding) -> (usize, usize) {
        let own = self.accounts.get(&account);
        own.map_or((0, 0), |own| (own.bytes - held.bytes, own.responses - usize::from(held.bytes > 0)))
    }

    /// Whether the tenant's memory quota allows another response.
    fn is_allowed(&self, claim: Claim, held: Holding) -> bool {
        let (bytes, responses) = self.others(claim.account, held);
        bytes < claim.allowance || (responses < MIN_RESPONSES && bytes < self.quota_bytes)
    }

    /// Whether the claim leaves enough of the budget free: its margin, and a quarter of the
    /// tenant's other responses.
    fn fits(&self, claim: Claim, held: Holding) -> bool {
        let free_bytes = self.total_bytes.saturating_sub(self.used_bytes - held.bytes);
        self.with_margin(claim.bytes) + self.others(claim.account, held).0 / 4 <= free_bytes
    }

    fn has_spare(&self, claim: Claim, held: Holding) -> bool {
        self.spare_bytes + self.with_margin(claim.bytes - held.bytes) <= self.total_bytes / 11 * 2
    }

    /// Adds the *margin*, which a response leaves free for smaller responses.
    fn with_margin(&self, bytes: usize) -> usize {
        bytes + (bytes / 8 * 3).min(self.total_bytes / 11)
    }
}
