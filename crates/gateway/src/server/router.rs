//! Routes each gRPC method of etcd's API to its service. Unknown methods fail with UNIMPLEMENTED.

use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt, TryStreamExt, stream};
use hyper::{Request, Response, Uri};
use prost::Message;
use tonic::Status;
use tonic::body::Body;

use crate::authentication::identity::Login;
use crate::context::CallContext;
use crate::election;
use crate::error::EtcdError;
use crate::grpc::{self, RequestReader};
use crate::lease;
use crate::limits::memory_quota::SMALL_MESSAGE_BYTES;
use crate::maintenance::snapshot;
use crate::server::health;
use crate::settings::RETRY_PAUSE;
use crate::watch;

/// The default of etcd's `--max-request-bytes`.
const DEFAULT_REQUEST_BYTES: usize = 3 << 19;
/// A request that exceeds the limit by more than this is refused without being read.
const GRPC_OVERHEAD_BYTES: usize = 1 << 19;

type ResponseFuture = BoxFuture<'static, Result<Response<Body>, Status>>;

/// Handles one gRPC call, and charges its memory to the caller.
pub(crate) async fn dispatch(ctx: Arc<CallContext>, request: Box<Request<Body>>) -> Response<Body> {
    let needs_leader = match ctx.needs_leader(request.headers()) {
        Ok(needs_leader) => needs_leader,
        Err(EtcdError(status)) => return status.into_http(),
    };
    let max_bytes =
        DEFAULT_REQUEST_BYTES.max(ctx.membership.cluster().limits.value_bytes as usize) + GRPC_OVERHEAD_BYTES;
    let reservation = match ctx.limiter.reserve(SMALL_MESSAGE_BYTES) {
        Ok(reservation) => reservation,
        Err(EtcdError(status)) => return status.into_http(),
    };
    let is_stream = is_one_of(request.uri(), &["/Watch", "/LeaseKeepAlive", "/Observe"]);
    // These calls may respond long after their token has become invalid.
    let login = request.extensions().get::<Login>();
    let login = login.filter(|_| is_stream || is_one_of(request.uri(), &["/Lock", "/Campaign"])).cloned();
    let reader = RequestReader::new(&ctx.limiter, Some(Arc::clone(&ctx)), request, max_bytes);
    let response = route(ctx, reader, needs_leader, login).await;
    response.map_or_else(Status::into_http, |response| {
        if is_stream { reservation.attach_to_response(response) } else { response }
    })
}

fn is_one_of(uri: &Uri, calls: &[&str]) -> bool {
    calls.iter().any(|call| uri.path().ends_with(call))
}

/// Responds with a long-lived stream. With `leader_required`, the stream fails when the cluster has
/// no leader. With a `login`, the token is confirmed before each response, which waits through an
/// outage unless a leader is required.
fn streaming_response<A: Message + 'static>(
    leader_required: Option<Arc<CallContext>>,
    login: Option<Login>,
    responses: impl Stream<Item = Result<A, Status>> + Send + 'static,
) -> Response<Body> {
    if leader_required.is_none() && login.is_none() {
        return grpc::streaming(responses);
    }
    let state = (leader_required, login, responses.map_err(EtcdError).boxed());
    grpc::streaming(stream::try_unfold(state, |(leader_required, mut login, mut responses)| async {
        let next = match &leader_required {
            Some(ctx) => ctx.membership.poller().while_has_leader(responses.try_next()).await?,
            None => responses.try_next().await?,
        };
        while let Some(login) = &mut login
            && let Err(error) = login.confirm().await
        {
            if leader_required.is_some() || !error.is_outage() {
                return Err(error.into());
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Ok(next.map(|next| (next, (leader_required, login, responses))))
    }))
}

fn route(
    ctx: Arc<CallContext>,
    reader: RequestReader,
    needs_leader: bool,
    login: Option<Login>,
) -> ResponseFuture {
    let leader_required = needs_leader.then(|| Arc::clone(&ctx));
    match reader.path() {
        "/etcdserverpb.KV/Range" => async move { ctx.range_unary(reader.unary().await?).await }.boxed(),
        "/etcdserverpb.KV/RangeStream" => {
            async move { ctx.range_stream(reader.unary().await?).await }.boxed()
        }
        "/etcdserverpb.Watch/Watch" => {
            async { Ok(streaming_response(leader_required, login, watch::watch(ctx, reader.streaming()))) }
                .boxed()
        }
        "/etcdserverpb.Lease/LeaseKeepAlive" => async {
            Ok(streaming_response(leader_required, login, lease::keep_alive(ctx, reader.streaming())))
        }
        .boxed(),
        "/v3electionpb.Election/Observe" => async {
            Ok(streaming_response(leader_required, login, election::observe(ctx, &reader.unary().await?)))
        }
        .boxed(),
        "/v3lockpb.Lock/Lock" => {
            async move { grpc::unary_charged(&ctx.limiter, &ctx.lock(reader.unary().await?, login).await?) }
                .boxed()
        }
        "/v3electionpb.Election/Campaign" => async move {
            grpc::unary_charged(&ctx.limiter, &ctx.campaign(reader.unary().await?, login).await?)
        }
        .boxed(),
        "/etcdserverpb.Maintenance/Snapshot" => {
            async { Ok(grpc::streaming(snapshot::snapshot(ctx, reader.unary().await?))) }.boxed()
        }
        "/grpc.health.v1.Health/Watch" => {
            async { Ok(grpc::streaming(health::watch(&reader.unary().await?))) }.boxed()
        }
        "/etcdserverpb.Cluster/MemberAdd"
        | "/etcdserverpb.Cluster/MemberRemove"
        | "/etcdserverpb.Cluster/MemberUpdate"
        | "/etcdserverpb.Cluster/MemberPromote" => unimplemented(
            "members are gateways here: start or stop one; `synod admin change` changes the processes behind them",
        ),
        "/etcdserverpb.Maintenance/Downgrade" => unimplemented("there is no etcd to downgrade"),
        _ => route_unary(ctx, reader),
    }
}

fn unimplemented(text: &'static str) -> ResponseFuture {
    async move { Err(Status::unimplemented(text)) }.boxed()
}

/// Routes the methods with one request and one response that need no special handling.
fn route_unary(ctx: Arc<CallContext>, reader: RequestReader) -> ResponseFuture {
    macro_rules! calls {
        ($($path:literal => $call:ident,)*) => {
            match reader.path() {
                $($path => async move { grpc::unary_charged(&ctx.limiter, &ctx.$call(reader.unary().await?).await?) }.boxed(),)*
                _ => unimplemented("this call isn't served here"),
            }
        };
    }
    calls! {
        "/etcdserverpb.KV/Put" => put,
        "/etcdserverpb.KV/DeleteRange" => delete_range,
        "/etcdserverpb.KV/Txn" => txn,
        "/etcdserverpb.KV/Compact" => compact,
        "/etcdserverpb.Lease/LeaseGrant" => lease_grant,
        "/etcdserverpb.Lease/LeaseRevoke" => lease_revoke,
        "/etcdserverpb.Lease/LeaseTimeToLive" => lease_time_to_live,
        "/etcdserverpb.Lease/LeaseLeases" => lease_leases,
        "/etcdserverpb.Cluster/MemberList" => member_list,
        "/etcdserverpb.Maintenance/Alarm" => alarm,
        "/etcdserverpb.Maintenance/Status" => status,
        "/etcdserverpb.Maintenance/Defragment" => defragment,
        "/etcdserverpb.Maintenance/Hash" => hash,
        "/etcdserverpb.Maintenance/HashKV" => hash_kv,
        "/etcdserverpb.Maintenance/MoveLeader" => move_leader,
        "/etcdserverpb.Auth/AuthEnable" => auth_enable,
        "/etcdserverpb.Auth/AuthDisable" => auth_disable,
        "/etcdserverpb.Auth/AuthStatus" => auth_status,
        "/etcdserverpb.Auth/Authenticate" => authenticate,
        "/etcdserverpb.Auth/UserAdd" => user_add,
        "/etcdserverpb.Auth/UserGet" => user_get,
        "/etcdserverpb.Auth/UserList" => user_list,
        "/etcdserverpb.Auth/UserDelete" => user_delete,
        "/etcdserverpb.Auth/UserChangePassword" => user_change_password,
        "/etcdserverpb.Auth/UserGrantRole" => user_grant_role,
        "/etcdserverpb.Auth/UserRevokeRole" => user_revoke_role,
        "/etcdserverpb.Auth/RoleAdd" => role_add,
        "/etcdserverpb.Auth/RoleGet" => role_get,
        "/etcdserverpb.Auth/RoleList" => role_list,
        "/etcdserverpb.Auth/RoleDelete" => role_delete,
        "/etcdserverpb.Auth/RoleGrantPermission" => role_grant_permission,
        "/etcdserverpb.Auth/RoleRevokePermission" => role_revoke_permission,
        "/v3lockpb.Lock/Unlock" => unlock,
        "/v3electionpb.Election/Proclaim" => proclaim,
        "/v3electionpb.Election/Leader" => leader,
        "/v3electionpb.Election/Resign" => resign,
        "/grpc.health.v1.Health/Check" => check_health,
    }
}
