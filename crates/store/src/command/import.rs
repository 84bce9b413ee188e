//! The commands with which an import mirrors a running etcd, revision by revision.
//!
//! The requests of one session may take effect in any order. To keep the revisions in order, one
//! command carries many of them, and can name the revision at which the store must be beforehand.

use synod_protocol::command::{FollowStep, Outcome, Refusal, prolonged_at};
use synod_protocol::{LeaseId, Revision, Slot};

use super::ApplyContext;
use crate::apply_state::MAX_RESTORED_REVISION;
use crate::storage::Storage;

impl<S: Storage> ApplyContext<'_, S> {
    /// Applies `steps` in order until one is refused. The outcome is the number of applied steps.
    /// If `after` is set, the store must be at that revision.
    pub(super) fn follow(
        &mut self,
        after: Option<Revision>,
        steps: &[FollowStep],
    ) -> Result<Outcome, Refusal> {
        self.check_no_restore()?;
        let revision = self.apply_state.revision;
        if after.is_some_and(|after| after != revision) {
            return Err(Refusal::NotEmpty { revision });
        }

        for (applied_steps, step) in (0..).zip(steps) {
            match self.apply_step(step) {
                Ok(()) => {}
                // A refused command must change nothing, so only the first step can refuse the
                // command.
                Err(refusal) if applied_steps == 0 => return Err(refusal),
                Err(_) => return Ok(Outcome::number(applied_steps)),
            }
        }
        Ok(Outcome::number(steps.len() as u64))
    }

    fn apply_step(&mut self, step: &FollowStep) -> Result<(), Refusal> {
        match *step {
            FollowStep::Change(ref actions) => self.change(actions),
            FollowStep::End { lease, unless_renewed_since } => {
                let renewed = self.leases.get(lease).ok_or(Refusal::NoLease)?.renewed;
                if unless_renewed_since.is_some_and(|mark| mark != renewed) {
                    return Err(Refusal::LeaseExists);
                }
                self.revoke(lease).map(drop)
            }
        }
    }

    /// Renews up to 64 leases. Each lease comes with the renewal slot that the importer expects it
    /// to have. Bit `i` of the outcome is set if lease `i` has a different renewal slot, or has
    /// ended.
    pub(super) fn prolong(&mut self, leases: &[(LeaseId, Slot)]) -> Result<Outcome, Refusal> {
        self.check_no_restore()?;
        if leases.len() > u64::BITS as usize {
            return Err(Refusal::Unsound);
        }

        let mut mismatch_bits = 0;
        for (bit, (lease, mark)) in leases.iter().enumerate() {
            let renewed = self.leases.get(*lease).map(|found| found.renewed);
            mismatch_bits |= u64::from(renewed != Some(*mark)) << bit;
            if let Some(renewed) = renewed {
                self.leases.renew(*lease, renewed.max(prolonged_at(self.slot())));
            }
        }
        Ok(Outcome::number(mismatch_bits))
    }

    /// Advances the store to `revision`, unless it is there already, and compacts the older
    /// revisions.
    pub(super) fn skip_to(&mut self, revision: Revision) -> Result<Outcome, Refusal> {
        self.check_no_restore()?;
        if revision > MAX_RESTORED_REVISION {
            return Err(Refusal::BadRevision);
        }
        if revision > self.apply_state.revision {
            // The history is about to be reset, so all pending deletes must be appended to it
            // first.
            while !self.storage.is_collected() {
                self.collect_step().into_iter().for_each(|keys| self.observer.counted(keys));
            }
            self.hash.restore_end(revision);
            self.apply_state.revision = revision;
            self.raise_compacted(revision);
            self.observer.restored(revision);
        }
        Ok(Outcome::RightsChanged)
    }
}
