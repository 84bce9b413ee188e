//! Renewals that have reached the leader, and have no place in the log yet (D24).
//!
//! The expiry of a lease does nothing if a renewal precedes it in the log. But learners propose it,
//! and so it would overtake a renewal that waits in its caller's queue, or was refused as busy.
//! The leader drops such an expiry. Learners repeat it with each tick, and other leases end in
//! time.

use std::collections::BTreeMap;

use synod_protocol::command::{self, BatchBuilder, Command, Operation, decode_lease_ids};
use synod_protocol::{LeaseId, Value};

/// The resend rounds that a refused caller has to try again.
const RETRY_ROUNDS: u8 = 10;
/// The rounds that remain once a renewal gets through. Some do, because it may be a duplicate.
const ROUNDS_AFTER_RETRY: u8 = 2;
/// The most leases that are remembered (I14).
const MAX_LEASES: usize = 1 << 18;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Delayed {
    /// The renewals in the fair queue.
    queued: u32,
    /// The resend rounds that are left to the last refused one.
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

    /// These commands wait in the fair queue.
    pub(crate) fn on_queued(&mut self, commands: &Value) {
        self.update(commands, |delayed| delayed.queued += 1);
    }

    /// These commands have left it.
    pub(crate) fn on_released(&mut self, commands: &Value) {
        if !self.is_empty() {
            self.update(commands, |delayed| delayed.queued = delayed.queued.saturating_sub(1));
        }
    }

    /// These commands enter the pipeline. A renewal among them shortens the wait for a retry, which
    /// on slow disks would keep an abandoned lease alive for a minute (I27).
    #[inline]
    pub(crate) fn on_admitted(&mut self, commands: &Value) {
        if !self.is_empty() {
            self.update(commands, |delayed| delayed.rounds = delayed.rounds.min(ROUNDS_AFTER_RETRY));
        }
    }

    /// These commands were refused as busy.
    pub(crate) fn on_refused(&mut self, commands: &Value) {
        self.update(commands, |delayed| delayed.rounds = RETRY_ROUNDS);
    }

    pub(crate) fn on_resend_round(&mut self) {
        self.0.retain(|_, delayed| {
            delayed.rounds = delayed.rounds.saturating_sub(1);
            *delayed != Delayed::default()
        });
    }

    /// These commands without the expiries that must wait, if they have any.
    #[cold]
    pub(crate) fn without_expiries(&self, commands: &Value, drops_all: bool) -> Option<Value> {
        let all = || command::commands(commands.bytes()).map_while(|command| command);
        let must_wait = |it: &Command<'_>| matches!(it, Command::Lapse { lease, .. } if drops_all || self.0.contains_key(lease));
        all().find(must_wait)?;

        let mut rest = BatchBuilder::default();
        all().filter(|it| !must_wait(it)).for_each(|it| rest.push(&it));
        Some(rest.finish().0)
    }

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
