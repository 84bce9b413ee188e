//! Answers health checks while a member in etcd mode is still starting. Starting can take long,
//! because the member may wait for the other members or load data. A restart wouldn't help, so the
//! member reports itself as alive, but as neither ready nor healthy.

use std::convert::Infallible;
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::json;
use synod_console::MetricsPage;
use synod_link::{accept_gateway_socket, accept_gateway_unix_socket, host};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::body::Body;

use crate::server::authority::AuthorityFilter;
use crate::server::http::{not_found, text_response};
use crate::server::port::{Port, Socket};
use crate::server::{ACCEPT_BACKOFF, ListenConfig};

/// How long a connection may last.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The tasks that listen for health checks during startup. Dropping this value closes their ports.
#[derive(Debug, Default)]
pub struct StartingProbes(JoinSet<()>);

impl StartingProbes {
    /// Starts answering health checks on the port in `plan`, in addition to any earlier ports.
    /// Failing checks report `why` as their reason.
    pub async fn listen(&mut self, plan: ListenConfig, why: &'static str) -> io::Result<()> {
        let mut port = Port::bind(&plan).await?;
        let config = Arc::new(plan);
        self.0.spawn(host::inherit(async move {
            loop {
                match port.accept().await {
                    Ok(socket) if socket.is_admitted() => {
                        drop(host::spawn(timeout(TIMEOUT, serve(Arc::clone(&config), socket, why))))
                    }
                    Ok(_) | Err(_) => sleep(ACCEPT_BACKOFF).await,
                }
            }
        }));
        Ok(())
    }

    /// Closes all ports, and waits until they can be bound again.
    pub async fn close(&mut self) {
        self.0.shutdown().await;
    }
}

async fn serve(
    config: Arc<ListenConfig>,
    socket: Socket,
    why: &'static str,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let cluster = &config.cluster;
    let (stream, _) = match socket {
        Socket::Tcp(tcp) => {
            accept_gateway_socket(cluster, synod_link::Socket::Tcp(TcpStream::from_std(tcp)?)).await?
        }
        Socket::Memory(socket) => accept_gateway_socket(cluster, synod_link::Socket::Memory(socket)).await?,
        Socket::Unix(unix) => accept_gateway_unix_socket(cluster, unix).await?,
    };

    let (reader, writer) = stream.into_inner();
    let mut reader = AuthorityFilter::new(reader, Arc::default());
    let is_http2 = reader.is_http2().await?;
    let stream = TokioIo::new(tokio::io::join(reader, writer));
    let service = service_fn(move |request: Request<_>| {
        std::future::ready(Ok::<_, Infallible>(respond(request.uri(), why)))
    });

    if is_http2 {
        return Ok(http2::Builder::new(TokioExecutor::new()).serve_connection(stream, service).await?);
    }
    Ok(http1::Builder::new().keep_alive(false).serve_connection(stream, service).await?)
}

fn respond(uri: &Uri, why: &str) -> Response<Body> {
    let health = |code: StatusCode, reason: &str| {
        text_response(
            code,
            "application/json",
            json!({"health": code.is_success().to_string(), "reason": reason}).to_string(),
        )
    };
    let is_liveness = uri.query().unwrap_or_default().split('&').any(|part| part == "serializable=true");
    match uri.path().split('/').nth(1).unwrap_or_default() {
        "livez" => text_response(StatusCode::OK, "text/plain", "ok\n".into()),
        "health" if is_liveness => health(StatusCode::OK, ""),
        "health" => health(StatusCode::SERVICE_UNAVAILABLE, why),
        "readyz" => {
            text_response(StatusCode::SERVICE_UNAVAILABLE, "text/plain", format!("[-]roles failed: {why}\n"))
        }
        "metrics" => {
            text_response(StatusCode::OK, MetricsPage::CONTENT_TYPE, "etcd_server_has_leader 0\n".into())
        }
        _ => not_found(),
    }
}
