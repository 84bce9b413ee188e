//! One member of a `TestCluster`: a role that runs on its own thread, with memory in place of a
//! disk.
//!
//! The member keeps its port while it is stopped, so that no other test gets the port. A stopped
//! member closes each connection at once, so its peers fail as quickly as they would with a dead
//! process.

use std::net::TcpListener;
use std::thread::JoinHandle;

use synod_daemon::{Failure, serve};
use synod_protocol::role::NothingToPersist;
use synod_protocol::{Cluster, NodeId};
use tokio::sync::oneshot;

use crate::roles::{self, NoCheckpoints, Votes};

#[derive(Debug)]
pub(crate) struct Member {
    node: NodeId,
    cluster: Cluster,
    port: TcpListener,
    /// An acceptor's in-memory disk, which is created at its first start.
    votes: Option<Votes>,
    is_running: bool,
    /// The thread that serves the port, and a channel to it. Dropping the channel's `Sender` stops
    /// the thread.
    thread: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl Member {
    /// A member that hasn't started. Incoming connections wait until it starts.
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
                let votes = self.votes.get_or_insert_with(|| Votes::new(id)).clone();
                let acceptor = votes.acceptor(id, &cluster);
                self.spawn(move |port| serve(node, cluster, port, acceptor, votes));
            }
            NodeId::Proposer(id) => {
                let proposer = roles::proposer(id, &cluster);
                self.spawn(move |port| serve(node, cluster, port, proposer, NothingToPersist));
            }
            NodeId::Learner(id) => {
                let learner = roles::learner(id, &cluster);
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
