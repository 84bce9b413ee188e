//! Tracks lease renewals that have reached the leader but aren't in the log yet, so that their
//! leases don't expire in the meantime.
//!
//! A lease expires through a command that a learner proposes. That command has no effect if a
//! renewal precedes it in the log. But it could overtake a renewal that is waiting in the fair
//! queue, or that was refused as busy. The leader therefore drops the commands that would expire
//! those leases. This only postpones an expiry, because learners keep proposing it. Other leases
//! still expire on time.

use std::collections::BTreeMap;

use synod_protocol::command::{self, BatchBuilder, Command, Operation, decode_lease_ids};
use synod_protocol::{LeaseId, Value};

/// After a renewal was refused, its lease is protected for this many resend rounds, so that the
/// client can retry. A resend round is one interval of the leader's retransmission timer.
const RETRY_ROUNDS: u8 = 10;
/// When a renewal of the lease is admitted to the leader's pipeline, the remaining protection is
/// cut to this many rounds. It doesn't end at once, because the admitted renewal may be a duplicate
/// of an older one, rather than the awaited retry.
const ROUNDS_AFTER_RETRY: u8 = 2;
/// The maximum number of leases that are tracked, which bounds the memory.
const MAX_LEASES: usize = 1 << 18;

/// The delayed renewals of one lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Delayed {
    /// The number of renewals in the fair queue.
    queued: u32,
    /// The resend rounds that remain for a retry of the last refused renewal.
    rounds: u8,
}

/// The leases whose renewals are delayed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct DelayedRenewals(BTreeMap<LeaseId, Delayed>);

impl DelayedRenewals {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Records that these commands are waiting in the fair queue.
    pub(crate) fn on_queued(&mut self, commands: &Value) {
        self.update(commands, |delayed| delayed.queued += 1);
    }

    /// Records that these commands have left the fair queue.
    pub(crate) fn on_released(&mut self, commands: &Value) {
        if !self.is_empty() {
            self.update(commands, |delayed| delayed.queued = delayed.queued.saturating_sub(1));
        }
    }

    /// Records that these commands were admitted to the pipeline, and will get a slot. If they
    /// renew a lease that is waiting for a retry, that wait is shortened. Resend rounds are long on
    /// slow disks, so the full wait could keep an abandoned lease alive for a minute.
    #[inline]
    pub(crate) fn on_admitted(&mut self, commands: &Value) {
        if !self.is_empty() {
            self.update(commands, |delayed| delayed.rounds = delayed.rounds.min(ROUNDS_AFTER_RETRY));
        }
    }

    /// Records that these commands were refused as busy.
    pub(crate) fn on_refused(&mut self, commands: &Value) {
        self.update(commands, |delayed| delayed.rounds = RETRY_ROUNDS);
    }

    pub(crate) fn on_resend_round(&mut self) {
        self.0.retain(|_, delayed| {
            delayed.rounds = delayed.rounds.saturating_sub(1);
            *delayed != Delayed::default()
        });
    }

    /// Removes the expiries of leases with delayed renewals from `commands`, and returns the
    /// remaining commands. If `drops_all` is true, removes all expiries. Returns `None` if there is
    /// nothing to remove.
    #[cold]
    pub(crate) fn without_expiries(&self, commands: &Value, drops_all: bool) -> Option<Value> {
        let all = || command::commands(commands.bytes()).map_while(|command| command);
        let must_wait = |it: &Command<'_>| matches!(it, Command::Lapse { lease, .. } if drops_all || self.0.contains_key(lease));
        all().find(must_wait)?;

        let mut rest = BatchBuilder::default();
        all().filter(|it| !must_wait(it)).for_each(|it| rest.push(&it));
        Some(rest.finish().0)
    }

    /// Applies `change` to the entry of each lease that these commands renew.
    #[cold]
    fn update(&mut self, commands: &Value, change: impl Fn(&mut Delayed)) {
        for (_, command) in command::commands(commands.bytes()).map_while(|it| it?.unsigned()) {
            let Command::Call(call) = command else { continue };
            let Operation::Renew { leases } = call.operation else { continue };
            for lease in decode_lease_ids(leases) {
                if self.0.len() < MAX_LEASES || self.0.contains_key(&lease) {
                    change(self.0.entry(lease).or_default());
                }
            }
        }
    }
}
