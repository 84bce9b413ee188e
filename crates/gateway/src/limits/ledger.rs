//! Decides which response gets memory from the [response budget](super::response_budget) next.
//!
//! A tenant has one *account* for each size class, so that its gets and watch events never queue
//! behind its lists. This is size-interval task assignment (Harchol-Balter et al., 1999).
//!
//! Each account's waiting responses form a FIFO queue, and the accounts take turns in round-robin
//! order. If the next response doesn't fit, freed memory is saved for it, so it can't starve. Later
//! responses may *overtake* it only with a spare part of the budget that even the largest response
//! doesn't need. This is backfilling, as in the EASY scheduler (Lifka, 1995). The tenants that hold
//! the least memory get the spare part first, but an account that holds little may always use it.
//!
//! Each account must leave memory free in proportion to the memory that it holds, so that others
//! find some at once (rule A8). These are the dynamic thresholds of Choudhury and Hahne (1998).
//!
//! Slow readers of many tenants can still fill the budget. So there is a small *reserve* beyond it,
//! for the response of a tenant that neither holds memory nor waits for any other response.

use std::collections::{BTreeMap, HashMap, VecDeque};

use tokio::sync::oneshot;

/// The upper bounds of all size classes but the last. The first class has most gets and watch
/// events, the second has the largest values, and the last has the lists of several pages.
const CLASS_BYTES: [usize; 2] = [256 << 10, 2 << 20];
/// An account may have this many responses in flight even if they exceed its allowance. Otherwise,
/// with a small memory quota, one slow client would hold up all other clients of its tenant.
const MIN_RESPONSES: usize = 4;
/// A response up to this size may overtake the waiting responses of its own account too.
const MODEST_BYTES: usize = 64 << 10;
/// An account that holds less than this may use the spare part, however much its tenant holds in
/// other accounts. Otherwise, one slow list would stop its tenant's gets and watch events.
const LIGHT_ACCOUNT_BYTES: usize = 1 << 20;
/// The size of the reserve. It has room for any response outside the largest size class.
const RESERVE_BYTES: usize = CLASS_BYTES[1];

/// The size of the largest share of a budget. Of the other three elevenths, one is that share's
/// margin, and two are the spare part.
pub(super) fn max_share_bytes(total_bytes: usize) -> usize {
    total_bytes / 11 * 8
}

/// The size class of a response that holds `bytes`, or waits for them.
pub(super) fn size_class(bytes: usize) -> usize {
    CLASS_BYTES.partition_point(|bound| *bound < bytes)
}

/// The bytes that a response of this size adds to [`Ledger::short_bytes`].
fn short_part(bytes: usize) -> usize {
    if size_class(bytes) < CLASS_BYTES.len() { bytes } else { 0 }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct AccountId {
    tenant: u64,
    class: usize,
}

impl AccountId {
    fn new(tenant: u64, bytes: usize) -> AccountId {
        AccountId { tenant, class: size_class(bytes) }
    }
}

/// The memory that one response holds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Holding {
    pub(super) bytes: usize,
    /// The part of `bytes` that comes from the spare part of the budget.
    spare_bytes: usize,
    /// The part of `bytes` that comes from the reserve.
    reserve_bytes: usize,
}

impl Holding {
    /// Whether the response has got any of this memory ahead of other waiting responses.
    pub(super) fn has_overtaken(self) -> bool {
        self.spare_bytes + self.reserve_bytes > 0
    }
}

/// A response's request for memory.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    pub(super) tenant: u64,
    /// The memory that the response wants to hold in total.
    pub(super) bytes: usize,
    /// The account's other responses must hold less than this.
    pub(super) allowance: usize,
}

impl Claim {
    fn account(self) -> AccountId {
        AccountId::new(self.tenant, self.bytes)
    }
}

#[derive(Debug)]
struct Waiter {
    claim: Claim,
    granted: oneshot::Sender<Holding>,
}

/// One tenant's use of the budget for the responses of one size class.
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
    /// The part of `used_bytes` that comes from the reserve, and not from `total_bytes`.
    reserve_bytes: usize,
    /// The part of `used_bytes` that responses outside the largest size class hold.
    short_bytes: usize,
    /// The accounts that hold memory or wait for it.
    accounts: HashMap<AccountId, Account>,
    /// The accounts with waiting responses, in the order of their turns.
    turns: VecDeque<AccountId>,
    /// Whether a response waits for the budget itself, and not only for its account's allowance.
    is_blocked: bool,
    /// A tenant that holds more than this must leave the spare part to a waiting tenant.
    max_overtaker_bytes: Option<usize>,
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
    pub(super) fn is_contested(&self, tenant: u64) -> bool {
        self.accounts_of(tenant).any(|own| own.bytes > 0 && (self.is_blocked || !own.waiting.is_empty()))
    }

    /// Whether three quarters of the budget are free and aren't being saved for a waiting response,
    /// and the tenant holds less than `max_bytes`.
    pub(super) fn has_plenty(&self, tenant: u64, max_bytes: usize) -> bool {
        !self.is_blocked && self.used_bytes <= self.total_bytes / 4 && self.tenant_bytes(tenant) < max_bytes
    }

    /// Raises `held` to the claim, if that is possible without waiting. `has_turn` says that the
    /// response has waited for its turn already, so that it doesn't overtake anybody by growing.
    pub(super) fn try_grow(&mut self, claim: Claim, held: Holding, has_turn: bool) -> Option<Holding> {
        if !self.is_allowed(claim, held) || !self.fits(claim, held) {
            return None;
        }

        let is_behind_own = self.accounts.get(&claim.account()).is_some_and(|own| !own.waiting.is_empty());
        if has_turn || !(is_behind_own || self.is_blocked) {
            return Some(self.grow(claim, held));
        }
        let may_overtake = (!is_behind_own || claim.bytes <= MODEST_BYTES) && self.has_spare(claim, held);
        may_overtake.then(|| self.overtake(claim, held))
    }

    /// Raises `held` to the claim, even if the budget is exhausted.
    pub(super) fn grow(&mut self, claim: Claim, held: Holding) -> Holding {
        self.rebook(claim.tenant, held.bytes, claim.bytes);
        // A response that has outgrown its class makes room in that class.
        if held.bytes > 0 && size_class(held.bytes) != size_class(claim.bytes) {
            self.serve_waiters();
        }
        Holding { bytes: claim.bytes, ..held }
    }

    /// Lowers `held` to `bytes`, and passes the freed memory on to the waiting responses.
    pub(super) fn shrink(&mut self, tenant: u64, held: Holding, bytes: usize) -> Holding {
        let reserve_bytes = held.reserve_bytes.min(bytes);
        let kept = Holding { bytes, reserve_bytes, spare_bytes: held.spare_bytes.min(bytes - reserve_bytes) };
        self.spare_bytes -= held.spare_bytes - kept.spare_bytes;
        self.reserve_bytes -= held.reserve_bytes - kept.reserve_bytes;
        self.rebook(tenant, held.bytes, bytes);

        self.serve_waiters();
        kept
    }

    /// Records that a response holds `new_bytes` instead of `old_bytes`.
    fn rebook(&mut self, tenant: u64, old_bytes: usize, new_bytes: usize) {
        self.used_bytes = self.used_bytes - old_bytes + new_bytes;
        self.short_bytes = self.short_bytes - short_part(old_bytes) + short_part(new_bytes);
        if new_bytes > 0 {
            let own = self.accounts.entry(AccountId::new(tenant, new_bytes)).or_default();
            own.bytes += new_bytes;
            own.responses += 1;
        }

        if old_bytes > 0 {
            let account = AccountId::new(tenant, old_bytes);
            let own = self.accounts.get_mut(&account).expect("I14: a response with memory has an account");
            own.bytes -= old_bytes;
            own.responses -= 1;
            if own.bytes == 0 && own.waiting.is_empty() {
                self.accounts.remove(&account);
            }
        }
    }

    /// Returns a number that places a response behind all earlier responses of its account.
    pub(super) fn next_ticket(&mut self) -> u64 {
        self.last_ticket += 1;
        self.last_ticket
    }

    /// Queues a response that holds no memory. A response that waited while holding memory could
    /// cause a deadlock.
    pub(super) fn enqueue(&mut self, ticket: u64, claim: Claim) -> oneshot::Receiver<Holding> {
        let (granted, receiver) = oneshot::channel();
        let own = self.accounts.entry(claim.account()).or_default();
        if own.waiting.is_empty() {
            self.turns.push_back(claim.account());
        }
        own.waiting.insert(ticket, Waiter { claim, granted });

        self.serve_waiters();
        receiver
    }

    /// Removes a response from the queue, if it is still there.
    pub(super) fn leave(&mut self, ticket: u64, claim: Claim) {
        let account = claim.account();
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
        self.max_overtaker_bytes = self.least_bytes_after_overtaking();

        let mut index = 0;
        while let Some(&account) = self.turns.get(index) {
            let claim = self.first_claim(account);

            // An account at its own limit keeps its place, but holds up no other account.
            if !self.is_allowed(claim, nothing) {
                index += 1;
                continue;
            }
            let Some(holding) = self.grant(claim) else {
                self.is_blocked = true;
                index += 1;
                continue;
            };

            let waiting = &mut self.accounts.entry(account).or_default().waiting;
            if let Some((_, waiter)) = waiting.pop_first() {
                // This can't fail, because a response leaves the queue before it stops listening.
                let _ = waiter.granted.send(holding);
            }
            self.turns.remove(index);
            if !waiting.is_empty() {
                self.turns.push_back(account);
            }
            self.max_overtaker_bytes = self.least_bytes_after_overtaking();
        }
    }

    /// Takes the memory for a waiting response: in its turn, from the spare part, or else from the
    /// reserve.
    fn grant(&mut self, claim: Claim) -> Option<Holding> {
        let nothing = Holding::default();
        let fits = self.fits(claim, nothing);
        if fits && !self.is_blocked {
            return Some(self.grow(claim, nothing));
        }
        if fits && self.has_spare(claim, nothing) {
            return Some(self.overtake(claim, nothing));
        }

        let responses = self.accounts_of(claim.tenant).map(|own| own.responses + own.waiting.len());
        if responses.sum::<usize>() > 1 || self.reserve_bytes + claim.bytes > RESERVE_BYTES {
            return None;
        }
        self.reserve_bytes += claim.bytes;
        Some(Holding { reserve_bytes: claim.bytes, ..self.grow(claim, nothing) })
    }

    /// The claim of the first waiting response of an account in `turns`.
    fn first_claim(&self, account: AccountId) -> Claim {
        let first = self.accounts.get(&account).and_then(|own| own.waiting.first_key_value());
        first.expect("A8: an account that has a turn has a waiting response").1.claim
    }

    /// The least memory that any waiting tenant would hold if it were served from the spare part.
    fn least_bytes_after_overtaking(&self) -> Option<usize> {
        let claims = self.turns.iter().map(|account| self.first_claim(*account));
        claims
            .filter(|claim| self.with_margin(claim.bytes) <= self.max_spare_bytes())
            .filter(|claim| self.is_allowed(*claim, Holding::default()))
            .map(|claim| self.tenant_bytes(claim.tenant) + claim.bytes)
            .min()
    }

    fn tenant_bytes(&self, tenant: u64) -> usize {
        self.accounts_of(tenant).map(|own| own.bytes).sum()
    }

    fn overtake(&mut self, claim: Claim, held: Holding) -> Holding {
        let more = claim.bytes - held.bytes;
        self.spare_bytes += more;
        Holding { spare_bytes: held.spare_bytes + more, ..self.grow(claim, held) }
    }

    fn accounts_of(&self, tenant: u64) -> impl Iterator<Item = &Account> {
        (0..=CLASS_BYTES.len()).filter_map(move |class| self.accounts.get(&AccountId { tenant, class }))
    }

    /// The bytes and the number of the responses in the claim's account, apart from the one that
    /// holds `held`.
    fn others(&self, claim: Claim, held: Holding) -> (usize, usize) {
        let Some(own) = self.accounts.get(&claim.account()) else { return (0, 0) };
        if held.bytes > 0 && size_class(held.bytes) == size_class(claim.bytes) {
            return (own.bytes - held.bytes, own.responses - 1);
        }
        (own.bytes, own.responses)
    }

    /// Whether the tenant's memory quota allows another response.
    fn is_allowed(&self, claim: Claim, held: Holding) -> bool {
        let (bytes, responses) = self.others(claim, held);
        bytes < claim.allowance || (responses < MIN_RESPONSES && bytes < self.quota_bytes)
    }

    /// Whether the claim leaves enough of the budget free: its margin, its surcharge, and a quarter
    /// of the account's other responses.
    fn fits(&self, claim: Claim, held: Holding) -> bool {
        let others_bytes = (self.used_bytes - self.reserve_bytes) - (held.bytes - held.reserve_bytes);
        let free_bytes = self.total_bytes.saturating_sub(others_bytes);
        let left_bytes = self.surcharge(claim, held) + self.others(claim, held).0 / 4;
        self.with_margin(claim.bytes) + left_bytes <= free_bytes
    }

    /// The memory that a claim must leave free because its tenant holds larger responses too.
    /// Without it, the medium responses of busy tenants would take what was left for idle tenants.
    ///
    /// It is a quarter of those larger responses, but at most four times the claim, so that small
    /// responses still fit. It is also at most what the other small and medium responses hold, so
    /// that a busy tenant pays nothing as long as they are few.
    fn surcharge(&self, claim: Claim, held: Holding) -> usize {
        let larger = (size_class(claim.bytes) + 1..=CLASS_BYTES.len())
            .filter_map(|class| self.accounts.get(&AccountId { tenant: claim.tenant, class }));
        let larger_bytes: usize = larger.map(|own| own.bytes).sum();
        (larger_bytes / 4).min(4 * claim.bytes).min(self.short_bytes - short_part(held.bytes))
    }

    fn has_spare(&self, claim: Claim, held: Holding) -> bool {
        // The margin is that of the whole claim, because a response may grow in many small steps.
        let needed_bytes = self.with_margin(claim.bytes) - held.bytes + self.surcharge(claim, held);
        if self.spare_bytes + needed_bytes > self.max_spare_bytes() {
            return false;
        }

        self.others(claim, held).0 < LIGHT_ACCOUNT_BYTES
            || self.max_overtaker_bytes.is_none_or(|max_bytes| self.tenant_bytes(claim.tenant) <= max_bytes)
    }

    fn max_spare_bytes(&self) -> usize {
        self.total_bytes / 11 * 2
    }

    /// Adds the *margin*, which a response leaves free for smaller responses.
    fn with_margin(&self, bytes: usize) -> usize {
        bytes + (bytes / 8 * 3).min(self.total_bytes / 11)
    }
}
