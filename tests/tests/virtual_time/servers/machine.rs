//! A virtual host with one program: a server, a member in etcd mode, or daemons. All fixtures of
//! these tests start, observe and kill their programs through it.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use synod_daemon::{Failure, Service, Setup};
use synod_link::host::{self, Host};
use synod_proposer::{Config, Proposer};
use synod_protocol::role::NothingToPersist;
use synod_protocol::{AcceptorId, Cluster, LearnerId, NodeId, ProposerId};
use synod_server::composition::{Engine, Stop};
use synod_server::from_file::{RolePlan, ServerPlan};
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use crate::seeds::log_of;

/// Clones refer to the same host and program.
#[derive(Clone)]
pub(super) struct Machine {
    pub(super) host: Host,
    running: Rc<RefCell<Option<Running>>>,
}

struct Running {
    stop: Option<oneshot::Sender<()>>,
    exit: watch::Receiver<Option<Exit>>,
}

#[derive(Clone, Default)]
struct Exit {
    /// Empty after a clean stop.
    error: String,
    /// `None` after a clean stop.
    code: Option<u8>,
}

impl Machine {
    pub(super) fn add() -> Machine {
        Machine { host: Host::add(), running: Rc::default() }
    }

    /// Kills what runs here, and starts this program.
    pub(super) fn run(&self, program: impl FnOnce(Stop) -> BoxFuture<'static, anyhow::Result<()>>) {
        self.kill();
        let (stop, stopped) = oneshot::channel();
        let (exited, exit) = watch::channel(None);
        let process = self.host.spawn(program(stopped.map(drop).boxed()).map(|result| {
            let Err(error) = result else { return Exit::default() };
            Exit {
                error: format!("{error:#}"),
                code: Some(error.downcast_ref().map_or(1, Failure::exit_code)),
            }
        }));

        let host = self.host.clone();
        host::spawn(async move {
            if let Ok(exit) = process.await {
                // Its other tasks end with the process.
                host.crash();
                exited.send_replace(Some(exit));
            }
        });
        self.running.replace(Some(Running { stop: Some(stop), exit }));
    }

    /// Kills what runs here, and starts a server.
    pub(super) fn serve(&self, plan: ServerPlan) {
        self.run(|stop| synod_server::run_from_file(plan, stop));
    }

    pub(super) fn kill(&self) {
        assert!(!self.host.has_panicked(), "{:?} has panicked", self.host);
        self.host.crash();
        self.running.take();
    }

    /// Whether it was started, and not killed.
    pub(super) fn is_started(&self) -> bool {
        self.running.borrow().is_some()
    }

    fn exit(&self) -> Option<Exit> {
        self.running.borrow().as_ref()?.exit.borrow().clone()
    }

    /// The error with which it has ended by itself, if it has.
    pub(super) fn error(&self) -> Option<String> {
        Some(self.exit()?.error)
    }

    /// The code with which it has failed, if it has.
    pub(super) fn exit_code(&self) -> Option<u8> {
        self.exit()?.code
    }

    /// Waits until it has ended, and returns its error.
    pub(super) async fn ended(&self) -> String {
        let mut running = self.running.take().unwrap();
        let exit = timeout(Duration::from_secs(60), running.exit.wait_for(Option::is_some)).await;
        exit.expect("the server goes on").unwrap().clone().unwrap().error
    }

    /// Stops it as SIGTERM does, and waits until it has ended without an error.
    pub(super) async fn terminate(&self) {
        self.running.borrow_mut().as_mut().unwrap().stop.take().unwrap().send(()).unwrap();
        assert_eq!(self.ended().await, "");
    }

    pub(super) fn log(&self) -> String {
        log_of(self.host.address())
    }
}

/// The acceptor, proposer and learner with this id.
pub(super) fn roles_of(id: u16) -> [NodeId; 3] {
    [AcceptorId(id).into(), ProposerId(id).into(), LearnerId(id).into()]
}

/// The index of a role's host, which is one less than its id.
pub(super) fn index_of(node: NodeId) -> usize {
    node.to_string()[1..].parse::<usize>().unwrap() - 1
}

/// A role whose data directory is in `parent`.
pub(super) fn role_plan(node: NodeId, listen: &str, parent: &Path) -> RolePlan {
    RolePlan { node, listen: listen.into(), directory: parent.join(node.to_string()) }
}

/// A server with default settings, which forms its cluster if that is new.
pub(super) fn server_plan(
    cluster: Cluster,
    roles: impl IntoIterator<Item = RolePlan>,
    engine: Engine,
    gateway: Option<String>,
) -> ServerPlan {
    ServerPlan {
        cluster,
        roles: Vec::from_iter(roles),
        engine,
        gateway,
        gateway_settings: Default::default(),
        is_new_cluster: true,
    }
}

/// Opens one role, as its daemon does.
pub(super) fn open_daemon(cluster: &Cluster, role: RolePlan, engine: Engine) -> Result<Service, Failure> {
    let setup = Setup::embedded(role.node, cluster.clone(), role.listen);
    match role.node {
        NodeId::Acceptor(_) => synod_acceptor::daemon::open(setup, &role.directory),
        NodeId::Proposer(id) => {
            Ok(setup.service(Proposer::new(Config::new(id, host::random(), cluster)), NothingToPersist))
        }
        _ => synod_learner::daemon::open(setup, &role.directory, engine),
    }
}
