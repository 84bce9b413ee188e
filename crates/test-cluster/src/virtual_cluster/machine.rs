//! One host of a virtual cluster, with the member that it runs and that member's disk.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use synod_daemon::host::Host;
use synod_daemon::{Failure, Service, Setup};
use synod_learner::daemon::Engine;
use synod_protocol::role::NothingToPersist;
use synod_protocol::{LearnerId, NodeId};
use tokio::sync::Notify;

use crate::roles::{self, NoCheckpoints, Votes};

/// The port on which every member listens, until `relocate` gives it another. Members can share the
/// port because each has its own IP address.
const FIRST_PORT: u16 = 7000;

/// Where a cluster's members keep their data.
#[derive(Clone, Debug, Default)]
pub(super) struct Disks {
    /// The parent of the members' data directories. If `None`, all data is in memory.
    pub(super) directory: Option<PathBuf>,
    pub(super) disk_engines: BTreeSet<LearnerId>,
}

impl Disks {
    /// A new host for this member or client.
    pub(super) fn machine(&self, node: NodeId) -> Machine {
        let directory = self.directory.as_ref().map(|all| all.join(node.to_string()));
        let mut machine = Machine::new(Host::add(), directory);
        if matches!(node, NodeId::Learner(id) if self.disk_engines.contains(&id)) {
            machine.engine = Engine::Disk;
        }
        machine
    }
}

#[derive(Debug)]
pub(super) struct Machine {
    pub(super) host: Host,
    /// The member's data directory. `None` if its data is in memory.
    pub(super) directory: Option<PathBuf>,
    engine: Engine,
    /// The port on which the member listens from its next start on.
    port: u16,
    /// An acceptor's in-memory disk, which is created at its first start.
    pub(super) votes: Option<Votes>,
    /// The member's latest run. `None` before the first start, and after an injected crash.
    pub(super) run: Option<Arc<Run>>,
}

/// One run of a member, from its start to its exit.
#[derive(Debug, Default)]
pub(super) struct Run {
    pub(super) stop: Notify,
    pub(super) result: OnceLock<Result<(), Failure>>,
}

impl Machine {
    pub(super) fn new(host: Host, directory: Option<PathBuf>) -> Machine {
        Machine { host, directory, engine: Engine::Auto, port: FIRST_PORT, votes: None, run: None }
    }

    pub(super) fn address(&self) -> String {
        format!("{}:{}", self.host.address(), self.port)
    }

    /// Switches to the next port, and returns the new address.
    pub(super) fn relocate(&mut self) -> String {
        self.port += 1;
        self.address()
    }

    pub(super) fn is_running(&self) -> bool {
        self.run.as_ref().is_some_and(|run| run.result.get().is_none())
    }

    /// The error with which the member has exited, if any.
    pub(super) fn failure(&self) -> Option<String> {
        self.run.as_ref()?.result.get()?.as_ref().err().map(Failure::to_string)
    }

    pub(super) fn start(&mut self, setup: Setup) {
        let (host, run) = (self.host.clone(), Arc::new(Run::default()));
        self.run = Some(Arc::clone(&run));
        let service = host.enter(|| self.load(setup));
        self.host.spawn(async move {
            let result = async { service?.serve(run.stop.notified()).await }.await;
            run.result.get_or_init(|| result);
            // End the host's other tasks, as the exit of a real process would.
            host.crash();
        });
    }

    fn load(&mut self, setup: Setup) -> Result<Service, Failure> {
        match (setup.node, &self.directory) {
            (NodeId::Acceptor(_), Some(directory)) => synod_acceptor::daemon::open(setup, directory),
            (NodeId::Learner(_), Some(directory)) => {
                synod_learner::daemon::open(setup, directory, self.engine)
            }
            (NodeId::Acceptor(id), None) => {
                let votes = self.votes.get_or_insert_with(|| Votes::new(id)).clone();
                let acceptor = votes.acceptor(id, &setup.cluster);
                Ok(setup.at_cluster_version(votes.cluster_version()).service(acceptor, votes))
            }
            (NodeId::Learner(id), None) => {
                let learner = roles::learner(id, &setup.cluster);
                Ok(setup.service(learner, NoCheckpoints))
            }
            (NodeId::Proposer(id), _) => {
                let proposer = roles::proposer(id, &setup.cluster);
                Ok(setup.service(proposer, NothingToPersist))
            }
            (NodeId::Client(_), _) => unreachable!("a client has no setup"),
        }
    }
}
