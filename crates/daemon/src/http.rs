//! HTTP on the daemon's own port: `/metrics` for Prometheus, `/livez` for liveness probes and
//! `/readyz` for readiness probes.
//!
//! The pages never contain keys or values. Anybody may probe. Metrics are served only to this
//! host, over TLS, or with `--insecure`. There is no separate port or thread, so a process that
//! doesn't answer within a minute is stuck.

use std::convert::Infallible;
use std::net::SocketAddr;

use hyper::header::{CONTENT_TYPE, HOST};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use synod_console::{MetricsPage, host_check};
use synod_link::ByteStream;
use synod_protocol::cluster::Protection;
use synod_protocol::{Cluster, NodeId};
use tokio::sync::oneshot;

use crate::data_dir::open::disk_wait;
use crate::inbox::{Chore, InboxHandle};
use crate::metrics::{self, MetricsSnapshot};
use crate::readiness::{NO_READ, READ_TIMEOUT};

/// Answers one request. `hosts` are names of this host beside those in the cluster file.
pub(crate) async fn serve(
    cluster: &Cluster,
    hosts: &[String],
    stream: ByteStream,
    address: SocketAddr,
    inputs: &InboxHandle,
) {
    let (is_encrypted, is_open) =
        (stream.reader().is_encrypted(), cluster.protection == Protection::Insecure);
    // A caller on this host that dials the host's real address also calls from that address.
    let is_own = stream.writer().local_address().is_ok_and(|own| own.ip() == address.ip());
    let is_local = !is_encrypted && (address.ip().to_canonical().is_loopback() || is_own && !is_open);
    let is_trusted = is_encrypted || is_local || is_open;
    let service = service_fn(|request| async move {
        let (code, text) = match request.uri().path() {
            "/metrics" if is_local && is_foreign(&request, cluster, hosts) => {
                let text = "ask for an IP address, localhost, or a name in the cluster file; to allow \
                            another name, start this process with --host-whitelist NAME\n";
                (StatusCode::MISDIRECTED_REQUEST, text.into())
            }
            path => route(path, is_trusted, inputs).await,
        };
        let response = Response::builder().status(code).header(CONTENT_TYPE, MetricsPage::CONTENT_TYPE);
        Ok::<_, Infallible>(response.body(text).expect("these headers are right"))
    });
    // The client may disconnect at any time.
    let _left = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service).await;
}

/// Whether the request names a foreign host, as a browser page does after DNS rebinding.
fn is_foreign<B>(request: &Request<B>, cluster: &Cluster, allowed: &[String]) -> bool {
    let addresses = || cluster.nodes().chain(cluster.observers()).map(|(_, address)| address);
    let name = host_check::own_name();
    let own = || addresses().chain(allowed.iter().chain([&name]).map(String::as_str));
    let hosts = request.headers().get_all(HOST).iter().map(|host| host.to_str().unwrap_or("?"));
    hosts.chain(request.uri().host()).any(|called| !host_check::is_allowed(called, own()))
}

async fn route(path: &str, is_trusted: bool, inputs: &InboxHandle) -> (StatusCode, String) {
    if path == "/livez" {
        return (StatusCode::OK, "ok\n".into());
    }
    if let Some(why) = &*disk_wait() {
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n"));
    }
    let (sender, receiver) = oneshot::channel();
    inputs.chore(Chore::Scrape(sender));
    let Ok(snapshot) = receiver.await else {
        return (StatusCode::SERVICE_UNAVAILABLE, "it isn't ready: it loads its data, or ends\n".into());
    };
    match path {
        "/readyz" => match not_ready(&snapshot, inputs).await {
            None => (StatusCode::OK, "ok\n".into()),
            Some(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{} isn't ready: {why}\n", snapshot.node)),
        },
        "/metrics" if is_trusted => (StatusCode::OK, metrics::render(&snapshot)),
        "/metrics" => {
            let text = "only for this host, or over TLS with a certificate of the cluster\n";
            (StatusCode::FORBIDDEN, text.into())
        }
        _ => (StatusCode::NOT_FOUND, "here are /metrics, /livez and /readyz\n".into()),
    }
}

/// Why the process isn't ready, if it isn't.
async fn not_ready(snapshot: &MetricsSnapshot, inputs: &InboxHandle) -> Option<&'static str> {
    let why = snapshot.not_ready();
    if why.is_some() || !matches!(snapshot.node, NodeId::Learner(_)) {
        return why;
    }
    let (sender, receiver) = oneshot::channel();
    inputs.chore(Chore::TryRead(sender));
    match tokio::time::timeout(READ_TIMEOUT, receiver).await {
        Ok(Ok(readiness)) => readiness.err(),
        Ok(Err(_)) | Err(_) => Some(NO_READ),
    }
}
