//! The port. One thread takes connections, and hands them in turn to threads that each serve theirs
//! alone, with a client of their own: so calls never wait for a lock between threads.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use hyper::Request;
use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use synod_client::Options;
use synod_client::rights::Actor;
use synod_console::{eprintln, files};
use synod_link::within;
use synod_protocol::Cluster;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tracing::debug;

use crate::desk::Desk;
use crate::failed::Failed;
use crate::host::Hosts;
use crate::login::Logins;
use crate::{Members, calls, json};

/// How long a call may take. Etcd gives up after 7 seconds.
const DEADLINE: Duration = Duration::from_secs(7);
/// How long a caller may take to agree on encryption.
const HELLO: Duration = Duration::from_secs(5);
/// Calls that one connection may wait for.
const MOST_STREAMS: u32 = 1 << 20;
/// Calls that a client may give up before it is taken for an attacker.
const MOST_RESETS: usize = 1 << 16;

/// Pause after the system couldn't hand over a connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Time until the log tells again of connections that weren't taken.
const QUIET: Duration = Duration::from_secs(10);

/// A port where etcd's clients connect, and the threads that serve them.
#[derive(Debug)]
pub struct Door {
    /// The address of the port.
    pub address: String,
    listener: TcpListener,
    to: Vec<mpsc::UnboundedSender<std::net::TcpStream>>,
    threads: Vec<thread::JoinHandle<()>>,
}

impl Door {
    /// Listens at an address.
    ///
    /// # Errors
    /// If the address is in use, or the system has no threads to give.
    pub async fn open(cluster: &Cluster, address: &str) -> io::Result<Door> {
        files::raise_limit();
        let listener = TcpListener::bind(address).await?;
        let address = listener.local_addr()?.to_string();
        let (members, logins) = (Arc::new(Members::new(cluster, &address)), Arc::default());
        let mut door = Door { address, listener, to: Vec::new(), threads: Vec::new() };
        for number in 0..thread::available_parallelism()?.get() {
            door.start(number, cluster.clone(), Arc::clone(&members), Arc::clone(&logins))?;
        }
        Ok(door)
    }

    fn start(
        &mut self,
        number: usize,
        cluster: Cluster,
        members: Arc<Members>,
        logins: Arc<Logins>,
    ) -> io::Result<()> {
        let (to, connections) = mpsc::unbounded_channel();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let run = move || runtime.block_on(serve(cluster, members, logins, connections));
        self.threads.push(thread::Builder::new().name(format!("calls {number}")).spawn(run)?);
        self.to.push(to);
        Ok(())
    }

    /// Takes connections until the future is dropped. Refuses those that would leave no files for
    /// its own calls to the cluster.
    pub async fn take(&self) -> Infallible {
        let mut quiet_until = Instant::now();
        for to in self.to.iter().cycle() {
            let why = match self.listener.accept().await.and_then(|(stream, _)| stream.into_std()) {
                Ok(stream) if files::admits(&stream) => {
                    // A thread ends only after this one.
                    let _served = to.send(stream);
                    continue;
                }
                Ok(_refused) => files::TOO_MANY.into(),
                Err(error) => {
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    error.to_string()
                }
            };
            if Instant::now() >= quiet_until {
                quiet_until = Instant::now() + QUIET;
                eprintln!("synod-gateway: can't take a connection: {why}");
            }
        }
        unreachable!("there is a thread")
    }

    /// Ends all sessions in the cluster, and then the threads.
    pub fn close(self) {
        // Free the port first: without a cluster, ending the sessions takes until their deadline.
        drop((self.listener, self.to));
        self.threads.into_iter().for_each(|thread| drop(thread.join()));
    }
}

async fn serve(
    cluster: Cluster,
    members: Arc<Members>,
    logins: Arc<Logins>,
    mut connections: mpsc::UnboundedReceiver<std::net::TcpStream>,
) {
    let desk = Desk::new(cluster.clone(), Options { deadline: DEADLINE }, members, logins);
    let (desk, cluster) = (Arc::new(desk), Arc::new(cluster));
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http2().max_concurrent_streams(MOST_STREAMS).max_pending_accept_reset_streams(MOST_RESETS);
    while let Some(stream) = connections.recv().await {
        let (builder, desk, cluster) = (builder.clone(), Arc::clone(&desk), Arc::clone(&cluster));
        tokio::spawn(async move {
            let stream = async { synod_link::serve(&cluster, TcpStream::from_std(stream)?).await };
            let served = match within(HELLO, stream).await {
                Ok((stream, caller)) => {
                    let caller = Arc::new(caller);
                    let (reader, writer) = stream.into_inner();
                    let stream = tokio::io::join(Hosts::new(reader), writer);
                    let answer =
                        service_fn(|request| answer(Arc::clone(&desk), Arc::clone(&caller), request));
                    builder.serve_connection(TokioIo::new(stream), answer).await
                }
                Err(error) => Err(error.into()),
            };
            if let Err(error) = served {
                debug!(%error, "a connection has ended");
            }
        });
    }
    desk.close().await;
}

async fn answer(
    desk: Arc<Desk>,
    caller: Arc<Option<Actor>>,
    request: Request<Incoming>,
) -> Result<hyper::Response<tonic::body::Body>, Infallible> {
    let kind = request.headers().get(CONTENT_TYPE).map_or(&b""[..], |kind| kind.as_bytes());
    let is_grpc = kind.starts_with(b"application/grpc");
    let gateway = desk.gateway(request.headers(), caller.as_ref().as_ref()).await;
    Ok(match gateway {
        Ok(gateway) if is_grpc => calls::answer(gateway, request).await,
        Ok(gateway) => json::answer(gateway, request).await,
        Err(Failed(status)) if is_grpc => status.into_http(),
        Err(Failed(status)) => json::failed(&status),
    })
}
