//! One client connection: the TLS handshake, HTTP/1 or HTTP/2, and the checks that precede routing.

use std::convert::Infallible;
use std::error::Error;
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::Either;
use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use hyper::service::service_fn;
use hyper::{Request, Response, Version};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use synod_client::rights::Actor;
use synod_link::with_timeout;
use synod_protocol::metamorphic::Cap;
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tonic::body::Body;

use crate::context::CallContext;
use crate::error::EtcdError;
use crate::metrics::{Exporter, RpcRecorder};
use crate::server::ListenConfig;
use crate::server::authority::AuthorityFilter;
use crate::server::client_pool::ClientPool;
use crate::server::health;
use crate::server::http::{not_found, text_response};
use crate::server::json;
use crate::server::origin;
use crate::server::port::Socket;
use crate::server::router;
use crate::util::HostExecutor;

/// How long the TLS handshake may take.
const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a client may then take to send its first request, or to complete the HTTP/2 handshake.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection may be idle. With HTTP/2 it then gets a keepalive ping, and as long again
/// to answer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum number of concurrent calls on one connection.
const MAX_STREAMS: u32 = 1 << 20;
/// Maximum number of streams that a client may reset before they are accepted. More are taken for
/// an attack.
const MAX_PENDING_RESETS: usize = 1 << 16;
/// Maximum bytes of responses in one write.
const WRITE_BATCH_BYTES: Cap<usize> = Cap::size(64 << 10, 100..=2_000);

/// What the calls on a connection share.
struct Connection {
    pool: Arc<ClientPool>,
    exporter: Arc<Exporter>,
    /// The identity in the client's certificate.
    cert_actor: Option<Actor>,
    /// The context for calls that name no user.
    anonymous: Arc<CallContext>,
    /// Whether the connection came over loopback, without TLS.
    is_local: bool,
    /// Whether this port serves only probes and metrics.
    only_health: bool,
}

/// Serves a connection until it ends. When `stopping` changes, the client is told to make its next
/// calls elsewhere.
pub(crate) async fn serve(
    pool: Arc<ClientPool>,
    exporter: Arc<Exporter>,
    port: &ListenConfig,
    socket: Socket,
    mut stopping: watch::Receiver<()>,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let socket = match socket {
        Socket::Tcp(tcp) => Either::Left(synod_link::Socket::Tcp(TcpStream::from_std(tcp)?)),
        Socket::Memory(socket) => Either::Left(synod_link::Socket::Memory(socket)),
        Socket::Unix(unix) => Either::Right(unix),
    };
    let (caller, is_loopback) = match &socket {
        Either::Left(socket) => {
            (socket.peer_address()?.ip(), socket.local_address()?.ip().to_canonical().is_loopback())
        }
        // No browser connects to a file.
        Either::Right(_) => (Ipv4Addr::LOCALHOST.into(), false),
    };
    let anonymous = pool.anonymous(caller);
    let handshake = async {
        match socket {
            Either::Left(socket) => synod_link::accept_gateway_socket(&port.cluster, socket).await,
            Either::Right(unix) => synod_link::accept_gateway_unix_socket(&port.cluster, unix).await,
        }
    };
    let (stream, cert_actor) = with_timeout(TLS_HANDSHAKE_TIMEOUT, handshake).await?;
    let (reader, writer) = stream.into_inner();
    let is_local = is_loopback && !reader.is_encrypted();
    let connection = Arc::new(Connection {
        pool,
        exporter,
        cert_actor,
        anonymous,
        is_local,
        only_health: port.only_health,
    });
    let is_active = Arc::new(AtomicBool::new(false));
    let service = service_fn(|request: Request<Incoming>| {
        is_active.store(true, Ordering::Relaxed);
        Arc::clone(&connection).handle(Box::new(request.map(Body::new)))
    });
    let mut http = auto::Builder::new(HostExecutor);
    http.http1().timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT);
    http.http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(IDLE_TIMEOUT)
        .keep_alive_timeout(IDLE_TIMEOUT)
        .auto_date_header(false);
    http.http2().max_concurrent_streams(MAX_STREAMS).max_pending_accept_reset_streams(MAX_PENDING_RESETS);
    let (pipe, responses) = tokio::io::duplex(WRITE_BATCH_BYTES.get());
    let stream = TokioIo::new(tokio::io::join(AuthorityFilter::new(reader, Arc::clone(&is_active)), pipe));
    let mut served = std::pin::pin!(async {
        // Pending responses are written after an error too: they may explain it.
        let served = async {
            let mut served = std::pin::pin!(http.serve_connection(stream, service));
            tokio::select! {
                biased;
                result = &mut served => return Ok(result),
                _changed = stopping.changed() => served.as_mut().graceful_shutdown(),
            }
            Ok(served.await)
        };
        futures::try_join!(served, write_batched(responses, writer))?.0
    });
    match tokio::time::timeout(FIRST_REQUEST_TIMEOUT, &mut served).await {
        Ok(result) => result,
        Err(_) if is_active.load(Ordering::Relaxed) => served.await,
        Err(_) => Err("the client sent no request".into()),
    }
}

/// Writes all responses that are ready in one system call. On its own, hyper makes a system call
/// for each response of more than 256 bytes.
async fn write_batched(mut responses: DuplexStream, mut socket: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut bytes = Vec::with_capacity(1 << 10);
    while responses.read_buf(&mut bytes).await? > 0 {
        socket.write_all(&bytes).await?;
        socket.flush().await?;
        let capacity = WRITE_BATCH_BYTES.get().min(2 * bytes.len());
        bytes.clear();
        bytes.reserve(capacity);
    }
    socket.shutdown().await
}

impl Connection {
    async fn handle(self: Arc<Self>, mut request: Box<Request<Body>>) -> Result<Response<Body>, Infallible> {
        let content_type =
            request.headers().get(CONTENT_TYPE).map_or(&b""[..], |content_type| content_type.as_bytes());
        let is_grpc = content_type.starts_with(b"application/grpc");
        // Browsers don't speak HTTP/2 without TLS, and gRPC clients send all kinds of host names.
        let is_local = self.is_local && !(is_grpc && request.version() == Version::HTTP_2);
        let base_context = self.pool.base_context();
        if let Some((code, text)) = origin::refusal(&*request, base_context.membership.names(), is_local) {
            return Ok(text_response(code, "text/plain", text));
        }
        if !is_grpc
            && let Some(response) = Box::pin(health::probe(base_context, &self.exporter, request.uri())).await
        {
            return Ok(response);
        }
        if self.only_health {
            return Ok(not_found());
        }
        let ctx = self.pool.context_for(&mut request, self.cert_actor.as_ref(), &self.anonymous).await;
        let uri = request.uri();
        Ok(match ctx {
            Ok(ctx) if is_grpc => {
                RpcRecorder::start(uri.path()).observe(router::dispatch(ctx, request).await)
            }
            Ok(ctx) => Box::pin(async move { json::handle(ctx, *request).await }).await,
            Err(EtcdError(status)) if is_grpc => RpcRecorder::start(uri.path()).observe(status.into_http()),
            Err(EtcdError(status)) => json::error_response(&status),
        })
    }
}
