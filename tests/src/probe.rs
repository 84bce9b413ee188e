//! Talks to a daemon without the client library, as anybody could who can reach its port.

use std::time::Duration;

use synod_admin::ScopedCluster;
use synod_link::Scope;
use synod_link::{ByteStream, Link, LinkError, PendingLink, Socket, host};
use synod_protocol::message::Status;
use synod_protocol::transport::handshake::{Greeting, Hello};
use synod_protocol::{ClientId, Cluster, NodeId};
use tokio::net::TcpListener;

const TIMEOUT: Duration = Duration::from_secs(2);

/// A connection to `to` on which nothing has been sent.
pub async fn raw_stream(cluster: &Cluster, to: NodeId) -> ByteStream {
    Socket::connect(cluster.address(to).unwrap()).await.unwrap().into_stream().unwrap()
}

/// Shakes hands with `to` as a new client.
pub async fn connect(cluster: &Cluster, to: NodeId) -> Result<Link, LinkError> {
    Scope::AnyCluster.dial(cluster, &Hello::new(ClientId(host::random()), to, cluster), TIMEOUT).await
}

/// Shakes hands with `to` as `node`, which isn't running: the test confirms the call at its
/// address.
pub async fn dial_as(node: NodeId, cluster: &Cluster, to: NodeId) -> Result<Link, LinkError> {
    let listener = TcpListener::bind(cluster.address(node).expect("it stands in the cluster file")).await?;
    let hello = Hello { call: host::random(), ..Hello::new(node, to, cluster) };
    tokio::select! {
        link = Scope::AnyCluster.dial(cluster, &hello, TIMEOUT) => link,
        error = vouch(cluster, &listener, &hello) => Err(error),
    }
}

/// Confirms this dial attempt to every process that calls back.
async fn vouch(cluster: &Cluster, listener: &TcpListener, hello: &Hello) -> LinkError {
    loop {
        let heard = match listener.accept().await {
            Ok((stream, _)) => PendingLink::accept(cluster, hello.from, stream).await,
            Err(error) => return error.into(),
        };
        if let Ok((Greeting::AskBack(_), caller)) = heard
            && let Err(error) = caller.reply(&Greeting::Made(vec![hello.call])).await
        {
            return error;
        }
    }
}

/// The status of `node`; `None` if it doesn't answer.
pub async fn status(cluster: &Cluster, node: NodeId) -> Option<Status> {
    ScopedCluster::of(cluster).status(node, TIMEOUT).await.ok()
}
