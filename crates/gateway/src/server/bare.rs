//! Runs the gateway's HTTP/2 server without a cluster behind it. The benchmark program
//! `synod-floor` uses this to measure the cost of the server alone.

use std::error::Error;
use std::sync::atomic::AtomicBool;

use hyper::{Request, Response};
use synod_protocol::tuning::Tuning;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tonic::body::Body;

use crate::limits::{Caller, Limiters};
use crate::server::http2;
use crate::server::rules::PortRules;
use crate::server::write_buffer::{Unsent, write_batched};

/// Serves one HTTP/2 connection, and passes each request directly to `handle`.
pub async fn serve_bare<F: Future<Output = Response<Body>> + Send + 'static>(
    socket: TcpStream,
    handle: impl Fn(Box<Request<Body>>) -> F,
) -> Result<(), Box<dyn Error + Send + Sync>> {
    socket.set_nodelay(true)?;
    let tuning = Tuning::default();
    let rules = PortRules::default();
    let limiter = Limiters::new(&tuning, u64::MAX).of(Caller::Address(socket.peer_addr()?.ip()));
    let (_never_stops, stopping) = watch::channel(());

    let (reader, writer) = socket.into_split();
    let was_heard = AtomicBool::new(false);
    let unsent = Unsent::default();
    let served = write_batched(writer, &unsent, |buffer| {
        let stream = tokio::io::join(reader, buffer);
        http2::serve(
            stream,
            &limiter,
            tuning.held_bytes,
            (&rules, &was_heard),
            stopping,
            move |request, _| handle(request),
        )
    });
    Ok(served.await??)
}
