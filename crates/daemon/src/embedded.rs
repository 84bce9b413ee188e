//! Runs a role inside another program, such as a test. The role gets the same event loop and
//! sockets as in a daemon. It gets no flags, signal handlers, log or data directory, because those
//! belong to a whole process.

use synod_process::Maintenance;
use synod_protocol::role::Role;
use synod_protocol::trace::summary::Summarize;
use synod_protocol::wire::Payload;
use synod_protocol::{Cluster, NodeId};
use tokio::net::TcpListener;

use crate::event_loop::EventLoop;
use crate::failure::Failure;
use crate::transport::listener::{Listener, MAX_HANDSHAKES};

/// Runs `role` as `node` on an open port, until the role fails. Run this future on a dedicated
/// current-thread runtime. Dropping that runtime then closes all of the role's connections at once,
/// as a crash would.
pub async fn serve<R, S>(
    node: NodeId,
    cluster: Cluster,
    port: TcpListener,
    role: R,
    storage: S,
) -> Result<(), Failure>
where
    R: Role<Message: Payload + Summarize + Send, Record: Send, Timer: Send> + Send + 'static,
    S: Maintenance<R> + Send + 'static,
{
    let port = synod_link::Listener::from_listener(port).map_err(Failure::fatal)?;
    let listener = Listener::start(node, cluster.clone(), [].into(), port, MAX_HANDSHAKES);
    // The loop must run as a spawned task, or it wouldn't batch its inputs. `event_loop.rs`
    // explains why.
    let running = tokio::spawn(EventLoop::new(node, cluster, role, storage).run(listener));
    running.await.map_err(Failure::fatal)?.map_err(Failure::from)
}
