//! Constructs acceptors, proposers and learners for test clusters, with memory in place of their
//! disks.

use std::convert::Infallible;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use synod_acceptor::{Acceptor, Durable, Record};
use synod_daemon::{Maintenance, random_u64};
use synod_learner::Learner;
use synod_proposer::Proposer;
use synod_protocol::role::{Effects, Event, Never, Persist, Role};
use synod_protocol::{AcceptorId, Cluster, ClusterVersion, LearnerId, ProposerId};
use synod_store::MemoryStorage;

pub(crate) fn proposer(id: ProposerId, cluster: &Cluster) -> Proposer {
    Proposer::new(synod_proposer::Config::new(id, random_u64(), cluster))
}

/// A learner without any state.
pub(crate) fn learner(id: LearnerId, cluster: &Cluster) -> Learner {
    Learner::new(synod_learner::Config::new(id, random_u64(), cluster), new_storage())
}

/// An acceptor's in-memory disk: the persisted promise and votes, and the cluster version. It
/// survives a crash of the acceptor, and holds none of the acceptor's volatile state.
#[derive(Clone, Debug)]
pub(crate) struct Votes(Arc<Mutex<(Durable, Option<ClusterVersion>)>>);

impl Votes {
    pub(crate) fn new(id: AcceptorId) -> Votes {
        Votes(Arc::new((Durable::empty(id), None).into()))
    }

    fn disk(&self) -> MutexGuard<'_, (Durable, Option<ClusterVersion>)> {
        self.0.lock()
    }

    pub(crate) fn cluster_version(&self) -> Option<ClusterVersion> {
        self.disk().1
    }

    /// The acceptor that starts from these votes.
    pub(crate) fn acceptor(&self, id: AcceptorId, cluster: &Cluster) -> Acceptor {
        let (durable, version) = self.disk().clone();
        let mut acceptor = Acceptor::new(synod_acceptor::Config::new(id, cluster), durable);
        version
            .into_iter()
            .for_each(|version| acceptor.on_event(Event::ClusterVersion(version), &mut Effects::default()));
        acceptor
    }
}

impl Persist<Record> for Votes {
    type Error = Infallible;

    fn persist(&mut self, records: Vec<Record>) -> Result<(), Infallible> {
        let (durable, _) = &mut *self.disk();
        records.iter().for_each(|record| durable.apply(record));
        Ok(())
    }
}

impl Maintenance<Acceptor> for Votes {
    fn keep_cluster_version(
        &mut self,
        _: &mut Acceptor,
        version: ClusterVersion,
    ) -> Result<bool, Infallible> {
        self.disk().1 = Some(version);
        Ok(true)
    }
}

/// Stands in for a learner's disk, and saves nothing. Because the learner never takes a checkpoint,
/// the acceptors keep the whole log, and a restarted learner recovers from that.
pub(crate) struct NoCheckpoints;

fn new_storage() -> MemoryStorage {
    MemoryStorage::seeded(random_u64())
}

impl Persist<Never> for NoCheckpoints {
    type Error = Infallible;

    fn persist(&mut self, _records: Vec<Never>) -> Result<(), Infallible> {
        Ok(())
    }
}

impl Maintenance<Learner> for NoCheckpoints {
    fn after_batch(&mut self, learner: &mut Learner) -> Result<(), Infallible> {
        if learner.needs_storage() {
            learner.on_storage(new_storage());
        }
        Ok(())
    }
}
