//! HTTP on the daemon's own port: `/metrics` for Prometheus, `/livez` for liveness probes and
//! `/readyz` for readiness probes.
//!
//! The pages never contain keys or values. Probes need no authentication. Metrics are served only
//! if the client is on this host, or uses TLS, or if the cluster is unprotected, as with
//! `--insecure`.
//!
//! HTTP has no port or thread of its own. It is served by the thread that accepts the peers'
//! connections, so an answer shows that this thread isn't blocked. Synod's Kubernetes manifests
//! consider a process stuck if `/livez` doesn't answer within a minute.

use std::convert::Infallible;
use std::net::SocketAddr;

use hyper::header::{CONTENT_TYPE, HOST};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use synod_console::{MetricsPage, host_check};
use synod_link::ByteStream;
use synod_protocol::Cluster;
use synod_protocol::cluster::Protection;

use crate::probes::{FullDisk, Probes};

/// Answers one request. `hosts` are the names that the `Host` header may contain, in addition to
/// those in the cluster file. `is_barred` means that the server denies this client access to the
/// metrics (see `Gate::shows_metrics`).
pub(crate) async fn serve(
    cluster: &Cluster,
    hosts: &[String],
    stream: ByteStream,
    address: SocketAddr,
    is_barred: bool,
    probes: &Probes,
) {
    let is_encrypted = stream.reader().is_encrypted();
    let is_open = cluster.protection == Protection::Insecure;
    // A client on this host may connect to the host's external address instead of the loopback
    // address. Both ends of the connection then have the same IP address.
    let is_own = stream.writer().local_address().is_ok_and(|own| own.ip() == address.ip());
    let is_local = !is_encrypted && (address.ip().to_canonical().is_loopback() || is_own && !is_open);
    let is_trusted = is_encrypted || is_local || is_open;

    let service = service_fn(|request| async move {
        let (code, text) = match request.uri().path() {
            "/metrics" if is_barred => (
                StatusCode::FORBIDDEN,
                "/metrics isn't served on this port: use a client URL, or one of --listen-metrics-urls\n"
                    .into(),
            ),
            "/metrics" if is_local && is_foreign(&request, cluster, hosts) => {
                let text = "the host name in this request isn't allowed: use an IP address, localhost, or a name \
                     in the cluster file. To allow another name, start this process with --host-whitelist \
                     NAME\n";
                (StatusCode::MISDIRECTED_REQUEST, text.into())
            }
            _ => route(request.uri(), is_trusted, probes).await,
        };
        let response = Response::builder().status(code).header(CONTENT_TYPE, MetricsPage::CONTENT_TYPE);
        Ok::<_, Infallible>(response.body(text).expect("these headers are right"))
    });

    // The client may disconnect at any time.
    let _ = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service).await;
}

/// Whether the request names a host other than this one. A web page that attacks this port by DNS
/// rebinding sends such requests.
fn is_foreign<B>(request: &Request<B>, cluster: &Cluster, allowed: &[String]) -> bool {
    let addresses = || cluster.nodes().chain(cluster.observers()).map(|(_, address)| address);
    let name = host_check::own_name();
    let own = || addresses().chain(allowed.iter().chain([&name]).map(String::as_str));
    let hosts = request.headers().get_all(HOST).iter().map(|host| host.to_str().unwrap_or("?"));
    hosts.chain(request.uri().host()).any(|called| !host_check::is_allowed(called, own()))
}

async fn route(uri: &Uri, is_trusted: bool, probes: &Probes) -> (StatusCode, String) {
    let has = |parameter: &str| uri.query().unwrap_or_default().split('&').any(|it| it == parameter);
    let is_strict = ["strict", "strict=", "strict=true"].into_iter().any(has);
    let full_disk = if has("exclude=full_disk") { FullDisk::Excluded } else { FullDisk::Fails };

    let page = match uri.path() {
        "/livez" => Ok("ok\n".into()),
        "/readyz" => probes.check(is_strict, full_disk).await.map(|()| "ok\n".into()),
        "/metrics" if is_trusted => probes.metrics().await,
        "/metrics" => {
            let text = "/metrics is only served to this host, or over TLS to clients with a certificate of the \
                 cluster\n";
            return (StatusCode::FORBIDDEN, text.into());
        }
        _ => {
            return (
                StatusCode::NOT_FOUND,
                "not found: the available paths are /metrics, /livez and /readyz\n".into(),
            );
        }
    };
    match page {
        Ok(text) => (StatusCode::OK, text),
        Err(why) => (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n")),
    }
}
