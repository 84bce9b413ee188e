//! Takes callers in, and hands those that greet within `hello_timeout_ms` to the run loop.
//!
//! The number of handshakes under way is limited. When there are too many, the one that has been
//! silent longest is closed, so that a crowd of slow callers can't keep a quick one out.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use synod_link::{Arrival, LinkError, within};
use synod_process::{ConnectionId, Sparse};
use synod_protocol::{Cluster, NodeId};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Duration, Instant, sleep};
use tracing::{debug, warn};

use crate::connection::{Errand, Input, Inputs, Task};
use crate::web;

/// Most handshakes under way.
pub(crate) const HANDSHAKES: usize = 1_024;
/// Pause after the kernel couldn't hand over a connection (no files or memory left).
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Takes callers in for ever, with at most `most` handshakes at a time.
pub(crate) async fn listen<M: Send + 'static>(
    node: NodeId,
    file: Arc<Cluster>,
    listener: TcpListener,
    inputs: Inputs<M>,
    most: usize,
) {
    let (mut handshakes, mut failed, start) = (VecDeque::<Task>::new(), Sparse::default(), Instant::now());
    for connection in (0..).map(ConnectionId::of_caller) {
        let caller = match listener.accept().await {
            Ok(caller) => caller,
            Err(error) => {
                if let Some(total) = failed.note(start.elapsed()) {
                    warn!(%error, total, "cannot accept a connection; is the limit of open files (ulimit -n) too low?");
                }
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        handshakes.retain(|task| !task.0.is_finished());
        if handshakes.len() >= most {
            handshakes.pop_front();
            inputs.errand(Errand::Refused("too many callers that send no hello: closed the oldest".into()));
        }
        handshakes.push_back(Task::spawn(meet(node, Arc::clone(&file), connection, caller, inputs.clone())));
    }
}

async fn meet<M>(
    node: NodeId,
    file: Arc<Cluster>,
    connection: ConnectionId,
    (stream, address): (TcpStream, SocketAddr),
    inputs: Inputs<M>,
) {
    let handshake = async {
        match synod_link::arrive(&file, node, stream).await? {
            Arrival::Greeted(greeting, caller) => {
                inputs.send(Input::Greeted(connection, Some(address), greeting.into(), caller))
            }
            Arrival::Web(stream) => web::serve(&file, stream, address, &inputs).await,
        }
        Ok(())
    };
    match within(Duration::from_millis(file.tuning.hello_timeout_ms), handshake).await {
        Ok(()) => {}
        // A caller that only checks whether the port is open, such as a health check.
        Err(LinkError::ClosedEarly) => debug!("a caller left before its hello"),
        Err(error) => inputs.errand(Errand::Refused(error.to_string())),
    }
}
