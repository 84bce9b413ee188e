//! One member of a test cluster: a role on a thread of its own, with memory for a disk.
//!
//! The member keeps its port while it is stopped, so that no other test gets it. Meanwhile it
//! closes each connection at once, and peers fail as quickly as they do at a dead process.

use std::convert::Infallible;
use std::net::TcpListener;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use synod_acceptor::{Acceptor, Durable, Record};
use synod_daemon::{Failure, Maintenance, random_u64, serve};
use synod_learner::Learner;
use synod_proposer::Proposer;
use synod_protocol::role::{Never, NothingToPersist, Persist, Role};
use synod_protocol::{Cluster, ClusterVersion, NodeId};
use synod_store::MemoryStorage;
use tokio::sync::oneshot;

#[derive(Debug)]
pub(crate) struct Member {
    node: NodeId,
    cluster: Cluster,
    port: TcpListener,
    /// An acceptor's disk, from its first start on.
    votes: Option<Votes>,
    is_running: bool,
    /// The thread that serves the port. It ends when the sender is dropped.
    thread: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl Member {
    /// A member that hasn't started. Connections to it wait until it does.
    pub(crate) fn new(node: NodeId, cluster: Cluster, port: TcpListener) -> Member {
        port.set_nonblocking(true).expect("a port can be made non-blocking");
        Member { node, cluster, port, votes: None, is_running: false, thread: None }
    }

    pub(crate) fn start(&mut self) {
        if std::mem::replace(&mut self.is_running, true) {
            return;
        }
        let (node, cluster) = (self.node, self.cluster.clone());
        match node {
            NodeId::Acceptor(id) => {
                let votes =
                    self.votes.get_or_insert_with(|| Votes(Arc::new(Durable::empty(id).into()))).clone();
                let mut acceptor =
                    Acceptor::new(synod_acceptor::Config::new(id, &cluster), votes.durable().clone());
                // A real acceptor reads the version from its directory.
                acceptor.on_cluster_version(ClusterVersion::NEWEST);
                self.spawn(move |port| serve(node, cluster, port, acceptor, votes));
            }
            NodeId::Proposer(id) => {
                let proposer = Proposer::new(synod_proposer::Config::new(id, random_u64(), &cluster));
                self.spawn(move |port| serve(node, cluster, port, proposer, NothingToPersist));
            }
            NodeId::Learner(id) => {
                let learner =
                    Learner::new(synod_learner::Config::new(id, random_u64(), &cluster), new_storage());
                self.spawn(move |port| serve(node, cluster, port, learner, NoCheckpoints));
            }
            NodeId::Client(_) => unreachable!("a client is no member"),
        }
    }

    pub(crate) fn stop(&mut self) {
        if std::mem::take(&mut self.is_running) {
            self.spawn(async |port| {
                loop {
                    let _closed = port.accept().await;
                }
            });
        }
    }

    /// Replaces the thread that serves the port.
    fn spawn<F>(&mut self, serve: impl FnOnce(tokio::net::TcpListener) -> F + Send + 'static)
    where
        F: Future<Output = Result<(), Failure>>,
    {
        self.join();
        let (node, port) = (self.node, self.port.try_clone().expect("a file descriptor is free"));
        let (stop, stopped) = oneshot::channel();
        let run = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.expect("a tokio runtime starts").block_on(async {
                let port = tokio::net::TcpListener::from_std(port).expect("the runtime takes the port");
                tokio::select! {
                    _ = stopped => {}
                    Err(failure) = serve(port) => panic!("{node} of the test cluster has failed: {failure}"),
                }
            });
        };
        let thread = std::thread::Builder::new().name(format!("synod-{node}")).spawn(run);
        self.thread = Some((stop, thread.expect("a thread starts")));
    }

    /// Ends the thread, which closes all its connections.
    fn join(&mut self) {
        if let Some((stop, thread)) = self.thread.take() {
            drop(stop);
            if let Err(panic) = thread.join()
                && !std::thread::panicking()
            {
                std::panic::resume_unwind(panic);
            }
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.join();
    }
}

/// What an acceptor has persisted. It outlives the acceptor, and has no other state of it.
#[derive(Clone, Debug)]
struct Votes(Arc<Mutex<Durable>>);

impl Votes {
    fn durable(&self) -> MutexGuard<'_, Durable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Persist<Record> for Votes {
    type Error = Infallible;

    fn persist(&mut self, records: Vec<Record>) -> Result<(), Infallible> {
        let mut durable = self.durable();
        records.iter().for_each(|record| durable.apply(record));
        Ok(())
    }
}

impl Maintenance<Acceptor> for Votes {}

/// A learner's missing disk. Without checkpoints, acceptors keep the whole log, from which a
/// restarted learner recovers.
struct NoCheckpoints;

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
