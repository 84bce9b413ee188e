//! What probes and monitors ask. They need no login.

use futures::{Stream, StreamExt, stream};
use hyper::{Response, StatusCode, Uri};
use serde_json::json;
use tonic::Status;
use tonic::body::Body;

use crate::Gateway;
use crate::api::grpc::health::v1::health_check_response::ServingStatus;
use crate::api::grpc::health::v1::{HealthCheckRequest, HealthCheckResponse};
use crate::failed::Failed;
use crate::json::plain;
use crate::status::{MINOR_VERSION, VERSION};

/// Answers a request for one of these pages. Nothing if it asks for another.
pub(crate) async fn page(gateway: &Gateway, uri: &Uri) -> Option<Response<Body>> {
    let asks = |wish| uri.query().unwrap_or_default().split('&').any(|part| part == wish);
    let needs_quorum = match uri.path() {
        "/version" => {
            let versions =
                json!({"etcdserver": VERSION, "etcdcluster": MINOR_VERSION, "storage": MINOR_VERSION});
            return Some(plain(StatusCode::OK, "application/json", versions.to_string()));
        }
        "/metrics" => return Some(plain(StatusCode::OK, "text/plain; version=0.0.4", metrics(gateway))),
        "/health" => !asks("serializable=true"),
        "/readyz" | "/readyz/linearizable_read" => !asks("exclude=linearizable_read"),
        // A gateway that answers lives: to start it again would mend nothing.
        "/livez" | "/livez/serializable_read" | "/readyz/serializable_read" => false,
        "/readyz/data_corruption" | "/readyz/non_learner" => false,
        _ => return None,
    };
    let trouble =
        if needs_quorum { gateway.members.survey.while_led(gateway.now()).await.err() } else { None };
    let code = if trouble.is_none() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let reason = trouble.as_ref().map(|Failed(status)| status.message());
    if uri.path() == "/health" {
        let health = json!({"health": reason.is_none().to_string(), "reason": reason.unwrap_or_default()});
        return Some(plain(code, "application/json", health.to_string()));
    }
    Some(plain(code, "text/plain", format!("{}\n", reason.unwrap_or("ok"))))
}

fn metrics(gateway: &Gateway) -> String {
    let (survey, version) = (&gateway.members.survey, format!("{{server_version=\"{VERSION}\"}}"));
    let gauges = [
        (
            "etcd_server_has_leader",
            "Whether the cluster answers. 1 is yes, 0 is no.",
            "",
            survey.has_leader().into(),
        ),
        ("etcd_server_version", "The version of etcd that is spoken here.", &version[..], 1),
        ("etcd_mvcc_db_total_size_in_bytes", "Bytes of keys and values.", "", survey.bytes()),
    ];
    gauges
        .map(|(name, help, labels, value)| {
            format!("# HELP {name} {help}\n# TYPE {name} gauge\n{name}{labels} {value}\n")
        })
        .concat()
}

impl Gateway {
    /// As with etcd, whoever answers serves, and only the server as a whole has a health.
    pub(crate) async fn check_health(
        &self,
        request: HealthCheckRequest,
    ) -> Result<HealthCheckResponse, Failed> {
        if !request.service.is_empty() {
            return Err(Failed(Status::not_found("unknown service")));
        }
        Ok(HealthCheckResponse { status: ServingStatus::Serving.into() })
    }
}

pub(crate) fn watch(
    request: &HealthCheckRequest,
) -> impl Stream<Item = Result<HealthCheckResponse, Status>> + use<> {
    let status =
        if request.service.is_empty() { ServingStatus::Serving } else { ServingStatus::ServiceUnknown };
    stream::iter([Ok(HealthCheckResponse { status: status.into() })]).chain(stream::pending())
}
