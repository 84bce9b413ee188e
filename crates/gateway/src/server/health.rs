//! Serves the health checks (`/health`, `/readyz`, `/livez` and gRPC's health service), `/version`
//! and `/metrics`. None of these endpoints requires authentication.

use futures::future::join_all;
use futures::{Stream, StreamExt, stream};
use hyper::{Response, StatusCode, Uri};
use serde_json::json;
use synod_console::MetricsPage;
use tonic::Status;
use tonic::body::Body;

use crate::api::grpc::health::v1::health_check_response::ServingStatus;
use crate::api::grpc::health::v1::{HealthCheckRequest, HealthCheckResponse};
use crate::context::CallContext;
use crate::error::EtcdError;
use crate::membership::condition::Condition;
use crate::metrics::Exporter;
use crate::metrics::activity::{HEALTHY, UNHEALTHY};
use crate::server::http::text_response;
use crate::version::{CLUSTER_VERSION, VERSION};

/// The names of etcd's readiness checks. `/livez` runs only `serializable_read`, which always
/// passes here. A failed liveness check causes a restart, and restarting a gateway that still
/// responds would fix nothing.
const CHECKS: [&str; 4] = ["linearizable_read", "serializable_read", "data_corruption", "non_learner"];

/// The extra readiness check of a `synod-server`: whether its acceptor, proposer and learner are
/// ready.
const ROLES: &str = "roles";

/// The etcd alarms that make `/health` fail.
const ALARMS: [&str; 2] = ["NOSPACE", "CORRUPT"];
/// The name of an extra check in `/health`. It fails if a role of this server isn't ready, or has
/// another problem for which etcd has no alarm (`Condition::defects`).
const VOTE: &str = "vote";

/// Responds to a health check, `/version` or `/metrics`. Returns `None` for any other path.
pub(crate) async fn probe(ctx: &CallContext, exporter: &Exporter, uri: &Uri) -> Option<Response<Body>> {
    let params = || uri.query().unwrap_or_default().split('&');
    let has_param = |param: &str| params().any(|part| part == param);
    let mut checks = match uri.path() {
        "/version" => {
            let versions =
                json!({"etcdserver": VERSION, "etcdcluster": CLUSTER_VERSION, "storage": CLUSTER_VERSION});
            return Some(text_response(StatusCode::OK, "application/json", versions.to_string()));
        }
        "/metrics" => {
            let page = exporter.render().await;
            let mut reservation = ctx.limiter.empty_reservation();
            if !reservation.grow_for_metrics(page.len()) {
                return Some(text_response(
                    StatusCode::TOO_MANY_REQUESTS,
                    "text/plain",
                    EtcdError::Busy.message(),
                ));
            }
            let response = text_response(StatusCode::OK, MetricsPage::CONTENT_TYPE, page);
            return Some(reservation.attach_to_first_frame(response));
        }
        "/health" if has_param("serializable=true") => ALARMS.into(),
        "/health" => ALARMS.into_iter().chain([VOTE, CHECKS[0]]).collect(),
        "/readyz" => CHECKS.into_iter().chain(ctx.membership.local_roles().map(|_| ROLES)).collect(),
        "/livez" | "/livez/serializable_read" => vec![CHECKS[1]],
        path => {
            vec![path.strip_prefix("/readyz/").filter(|check| CHECKS.contains(check) || *check == ROLES)?]
        }
    };

    checks.retain(|check| !has_param(&format!("exclude={check}")));
    // A request to `/readyz` may exclude `linearizable_read`, to pass without a quorum. It may also
    // exclude `non_learner`, to pass on a member that hasn't been promoted to a voter yet. The
    // roles aren't ready in either situation, so skip their check too.
    if !checks.contains(&CHECKS[0]) || !checks.contains(&CHECKS[3]) && ctx.membership.is_learner() {
        checks.retain(|check| *check != ROLES || uri.path() != "/readyz");
    }

    // A liveness check must not wait for a role that is stuck, so it doesn't query this server's
    // roles.
    let is_liveness = uri.path().starts_with("/livez") || has_param("serializable=true");
    let condition = if is_liveness {
        Condition::of_cluster(&ctx.membership)
    } else {
        Condition::of(&ctx.membership).await
    };

    // If `/health` is already known to fail, skip its linearizable read.
    if uri.path() == "/health" && checks.iter().any(|check| known_failure(&condition, check).is_some()) {
        checks.retain(|check| *check != CHECKS[0]);
    }

    let failures = join_all(checks.iter().map(|check| failure(ctx, &condition, check))).await;
    let reason = failures.iter().find_map(Option::as_deref);
    let code = if reason.is_none() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };

    if uri.path() == "/health" {
        let answers = if reason.is_none() { &HEALTHY } else { &UNHEALTHY };
        answers.add(1);
        let health = json!({"health": reason.is_none().to_string(), "reason": reason.unwrap_or_default()});
        return Some(text_response(code, "application/json", health.to_string()));
    }

    let lines = checks.iter().zip(&failures).map(|(check, failure)| match failure {
        Some(reason) => format!("[-]{check} failed: {reason}\n"),
        None => format!("[+]{check} ok\n"),
    });
    let text = match reason {
        Some(_) => lines.collect(),
        None if params().any(|param| param.starts_with("verbose")) => lines.collect::<String>() + "ok\n",
        None => "ok\n".into(),
    };
    Some(text_response(code, "text/plain", text))
}

/// Runs one check. Returns the reason if it fails.
async fn failure(ctx: &CallContext, condition: &Condition, check: &str) -> Option<String> {
    match check {
        "linearizable_read" => ctx
            .membership
            .poller()
            .while_has_leader(ctx.current_revision())
            .await
            .err()
            .map(|error| ctx.with_refusal(error.into()).message().into()),
        "non_learner" => ctx.membership.is_learner().then(|| "not supported for learner".into()),
        ROLES => ctx.membership.local_roles()?.readiness().await.err(),
        _ => known_failure(condition, check),
    }
}

/// Returns the reason why a check fails, if `condition` alone shows the failure. The texts of the
/// alarms are the same as in etcd.
fn known_failure(condition: &Condition, check: &str) -> Option<String> {
    match check {
        VOTE => (!condition.defects.is_empty()).then(|| condition.defects.join("; ")),
        "data_corruption" => condition.is_corrupt().then(|| "alarm activated: CORRUPT".into()),
        _ => condition
            .alarms
            .iter()
            .any(|alarm| alarm.as_str_name() == check)
            .then(|| format!("ALARM {check}")),
    }
}

impl CallContext {
    /// Handles gRPC's `Health/Check`. As in etcd, a server that responds reports `SERVING`, and
    /// individual services have no status.
    pub(crate) async fn check_health(
        &self,
        request: HealthCheckRequest,
    ) -> Result<HealthCheckResponse, EtcdError> {
        if !request.service.is_empty() {
            return Err(EtcdError::Other(Status::not_found("unknown service")));
        }
        Ok(HealthCheckResponse { status: ServingStatus::Serving.into() })
    }
}

/// Handles gRPC's `Health/Watch`. The stream has a single response, and then stays open.
pub(crate) fn watch(
    request: &HealthCheckRequest,
) -> impl Stream<Item = Result<HealthCheckResponse, Status>> + use<> {
    let status =
        if request.service.is_empty() { ServingStatus::Serving } else { ServingStatus::ServiceUnknown };
    stream::iter([Ok(HealthCheckResponse { status: status.into() })]).chain(stream::pending())
}
