//! The commands that an import uses to mirror a running etcd, revision by revision.
//!
//! The importer can't simply send one request per revision, because the concurrent requests of a
//! session may take effect in any order. Instead, one `Follow` command carries many revisions as
//! *steps*. The command can also require that the store is at a given revision beforehand.

use synod_protocol::command::{FollowStep, Outcome, Refusal, prolonged_at};
use synod_protocol::{LeaseId, Revision, Slot};

use super::ApplyContext;
use crate::apply_state::MAX_RESTORED_REVISION;
use crate::storage::Storage;

impl<S: Storage> ApplyContext<'_, S> {
    /// Applies `steps` in order until one is refused. The outcome is the number of applied steps.
    /// If `after` is set and the store is at another revision, the command is refused.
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
                // A refused command must change nothing. So once a step has taken effect, a refusal
                // only ends the command early.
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

    /// Renews up to 64 leases, and tells the importer which of them another client has renewed.
    ///
    /// Every lease stores the slot of its last renewal. The importer passes each lease with the
    /// slot that the importer's own previous renewal has stored. If lease `i` now stores a
    /// different slot, another client has renewed it. Bit `i` of the outcome is set in that case,
    /// and also if the lease has ended.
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

    /// Advances the store to `revision`, and compacts the older revisions. Does nothing if the
    /// store has already reached `revision`.
    pub(super) fn skip_to(&mut self, revision: Revision) -> Result<Outcome, Refusal> {
        self.check_no_restore()?;
        if revision > MAX_RESTORED_REVISION {
            return Err(Refusal::BadRevision);
        }
        if revision > self.apply_state.revision {
            // Collecting a range tombstone writes the deletes of its keys into a place that the
            // history has reserved for them. The history is about to be reset, which discards that
            // place. So finish the collection first.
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
