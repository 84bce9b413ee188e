//! A learner's status.

use synod_protocol::message::LearnerStatus;
use synod_store::Storage;

use crate::Learner;

impl<S: Storage> Learner<S> {
    /// What `synod status` shows of this learner.
    pub fn status(&self) -> LearnerStatus {
        let machine = &self.state.machine;
        LearnerStatus {
            applied: machine.applied(),
            known: self.log.known(),
            chain: machine.chain(),
            keys: machine.storage().len(),
            bytes: machine.storage().bytes(),
            sessions: machine.session_count(),
            waiting_reads: self.clients.reads.len(),
            leader: self.state.leader,
            synced: self.checkpoints.synced,
            engine: self.state.config.engine.into(),
            full: self.checkpoints.is_full() || self.receiving.is_full(),
            in_doubt: self.state.in_doubt,
            transfer: self.receiving.status(),
            serving: self.giving.slot(),
            total: machine.guard().total(),
        }
    }
}
