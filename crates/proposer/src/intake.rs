//! Admission of proposals into the leader's pipeline, which batches commands and assigns them
//! slots. A proposal is refused (backpressure), enters the pipeline at once, or waits in the *fair
//! queue*. That queue shares the pipeline's capacity among the tenants.
//!
//! This file also drops commands that would expire a lease while a renewal of that lease is being
//! held up.

mod write_stall;

use synod_protocol::NodeId;
use synod_protocol::command;
use synod_protocol::message::{Propose, ProposeRefusal};
use synod_protocol::tuning::Tuning;

use crate::backpressure::{busy, refuse};
use crate::config::Config;
use crate::fair_queue::{Admission, FairQueue};
use crate::leader::pipeline::Pipeline;
use crate::renewals::DelayedRenewals;
use crate::timer::Out;
use write_stall::WriteStall;

/// The proposals that aren't in the pipeline yet, and the state that keeps leases from expiring
/// while their renewals are held up.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Intake {
    pub(crate) fair_queue: FairQueue,
    renewals: DelayedRenewals,
    pub(crate) write_stall: WriteStall,
}

impl Intake {
    pub(crate) fn new(tuning: &Tuning) -> Intake {
        Intake {
            fair_queue: FairQueue::new(tuning),
            renewals: DelayedRenewals::default(),
            write_stall: WriteStall::default(),
        }
    }

    /// Queues a proposal's commands for a slot, or returns the reason for refusing the proposal.
    #[inline]
    pub(crate) fn enqueue(
        &mut self,
        from: NodeId,
        propose: &Propose,
        pipeline: &mut Pipeline,
        tuning: &Tuning,
    ) -> Result<(), ProposeRefusal> {
        let mut count = command::count(&propose.commands).ok_or(ProposeRefusal::Malformed)?;

        // Learners propose the commands that expire leases. Drop such a command if a renewal of the
        // lease is queued, or is about to be retried. Otherwise the expiry could reach the log
        // first, although the holder renewed in time. On slow disks, a leader that has just begun
        // or resumed drops the expiries of all leases (see `write_stall.rs`).
        let mut propose = propose;
        let rest;
        let is_from_learner = matches!(from, NodeId::Learner(_));
        let drops_all = is_from_learner && self.write_stall.awaits_retries(tuning.times);
        if (drops_all || is_from_learner && !self.renewals.is_empty())
            && let Some(commands) = self.renewals.without_expiries(&propose.commands, drops_all)
        {
            let Some(left @ 1..) = command::count(&commands) else { return Ok(()) };
            count = left;
            rest = Propose { tag: propose.tag, commands };
            propose = &rest;
        }

        let queued = match self.fair_queue.admit(from, propose, count, pipeline.free_space(tuning), tuning) {
            Admission::Immediate => {
                self.renewals.on_admitted(&propose.commands);
                pipeline.enqueue(from, propose.tag, &propose.commands, count, tuning)
            }
            Admission::Queued => {
                self.renewals.on_queued(&propose.commands);
                Ok(())
            }
            Admission::QueueFull => Err(busy(tuning)),
        };
        queued.inspect_err(|_| self.renewals.on_refused(&propose.commands))
    }

    /// Moves the proposals that the fair queue releases into the pipeline. If `is_full` is true,
    /// the cluster has no space for more commands, and those proposals are refused instead.
    #[cold]
    pub(crate) fn dispatch(
        &mut self,
        pipeline: &mut Pipeline,
        is_full: bool,
        config: &Config,
        effects: &mut Out,
    ) {
        let tuning = &config.tuning;
        let next_slot = pipeline.last_opened().next();
        self.fair_queue.dispatch(pipeline.free_space(tuning), next_slot, config, |from, propose, count| {
            self.renewals.on_released(&propose.commands);
            let queued = if is_full {
                Err(busy(tuning))
            } else {
                self.renewals.on_admitted(&propose.commands);
                pipeline.enqueue(from, propose.tag, &propose.commands, count, tuning)
            };

            if let Err(reason) = queued {
                self.renewals.on_refused(&propose.commands);
                refuse(from, propose.tag, reason, effects);
            }
        });
    }

    pub(crate) fn on_resend_round(&mut self) {
        self.fair_queue.on_resend_round();
        self.renewals.on_resend_round();
    }

    /// Refuses all queued proposals, except those that already have a slot for some of their
    /// commands.
    pub(crate) fn refuse_all(&mut self, pipeline: &mut Pipeline, reason: ProposeRefusal, effects: &mut Out) {
        self.renewals = DelayedRenewals::default();
        self.write_stall.on_interrupted();
        for (from, tag) in pipeline.drain_queue().into_iter().chain(self.fair_queue.drain()) {
            refuse(from, tag, reason, effects);
        }
    }
}
