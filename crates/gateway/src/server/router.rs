//! Routes each gRPC method of etcd's API to its service. Unknown methods fail with UNIMPLEMENTED.

use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt, TryFutureExt, TryStreamExt, stream};
use hyper::{Request, Response, Uri};
use tonic::Status;
use tonic::body::Body;

use crate::authentication::identity::Login;
use crate::context::{CallContext, requires_leader};
use crate::election;
use crate::error::EtcdError;
use crate::grpc::{self, Framed, RequestReader};
use crate::lease;
use crate::limits::memory_quota::{Lasting, SMALL_MESSAGE_BYTES};
use crate::limits::request_size::max_message_bytes;
use crate::limits::response_budget::Share;
use crate::maintenance::snapshot;
use crate::metrics::activity;
use crate::origin::Origin;
use crate::server::health;
use crate::settings::RETRY_PAUSE;
use crate::watch;

/// The memory that is charged for a long-lived ("lasting") RPC, in addition to its headers and its
/// messages. The long-lived RPCs are `Watch`, `LeaseKeepAlive`, `Observe`, `Lock` and `Campaign`.
const LASTING_CALL_BYTES: usize = 8 << 10;

type ResponseFuture<'a> = BoxFuture<'a, Result<Response<Body>, Status>>;

/// A request extension that marks a watch stream whose token is invalid. As in etcd, the gateway
/// accepts the stream, but cancels each watch that the client creates on it.
#[derive(Clone, Copy)]
pub(super) struct RefusedToken;

/// Handles one gRPC request, and charges its memory to the tenant.
pub(crate) async fn dispatch(
    ctx: Arc<CallContext>,
    request: Box<Request<Body>>,
    origin: &Origin,
) -> Response<Body> {
    let needs_exact_message = compares_errors(&request);
    respond(&ctx, request, origin).await.unwrap_or_else(|status| {
        origin.log_denial(ctx.user(), &status);
        if needs_exact_message { status } else { ctx.with_refusal(status) }.into_http()
    })
}

/// Whether the client compares error messages literally, so that the gateway must not append an
/// explanation to them. etcd's Go client does so on watch and keep-alive streams with the "require
/// leader" option. It treats an unknown message as a broken connection, and silently retries.
pub(super) fn compares_errors<B>(request: &Request<B>) -> bool {
    is_one_of(request.uri(), &["/Watch", "/LeaseKeepAlive"]) && requires_leader(request.headers())
}

async fn respond(
    ctx: &Arc<CallContext>,
    request: Box<Request<Body>>,
    origin: &Origin,
) -> Result<Response<Body>, Status> {
    let needs_leader = ctx.needs_leader(request.headers())?;
    let max_bytes = max_message_bytes(ctx.value_limit());
    let is_lasting = is_lasting(request.uri().path());
    let reservation = if is_lasting {
        let kind = lasting_kind(request.uri());
        let lasting = Box::pin(ctx.limiter.reserve_lasting(kind, lasting_call_bytes(&request)));
        lasting.await.ok_or(EtcdError::Busy)?.into_reservation()
    } else {
        ctx.limiter.reserve(SMALL_MESSAGE_BYTES)?
    };

    // A long-lived RPC may respond long after its token has become invalid. So keep its `Login`,
    // with which the token can be checked again.
    let login = if is_lasting { request.extensions().get::<Login>().cloned() } else { None };
    let is_refused = is_lasting && request.extensions().get::<RefusedToken>().is_some();
    let reader = RequestReader::new(&ctx.limiter, Some(Arc::clone(ctx)), request, max_bytes);
    if is_refused {
        return Ok(reservation.attach_to_response(grpc::streaming(watch::refuse_all(ctx, requests(reader)))));
    }

    let response = route(Arc::clone(ctx), reader, origin, Guards { needs_leader, login }).await?;
    if is_lasting {
        return Ok(reservation.attach_to_response(response));
    }
    Ok(reservation.attach_to_first_frame(response))
}

/// The messages of a client's stream, which are counted in the metrics.
fn requests<Q: prost::Message + Default + 'static>(reader: RequestReader) -> grpc::Requests<Q> {
    let received = crate::metrics::received_messages(reader.path());
    reader.streaming(received)
}

/// Whether the gRPC method at `path` is a long-lived RPC.
pub(super) fn is_lasting(path: &str) -> bool {
    ["/Watch", "/LeaseKeepAlive", "/Observe", "/Lock", "/Campaign"].iter().any(|call| path.ends_with(call))
}

fn lasting_kind(uri: &Uri) -> Lasting {
    if is_one_of(uri, &["/Lock", "/Campaign"]) { Lasting::Waiter } else { Lasting::Stream }
}

/// The memory of a long-lived RPC, which covers its tasks and its headers.
pub(super) fn lasting_call_bytes<B>(request: &Request<B>) -> usize {
    LASTING_CALL_BYTES + head_bytes(request)
}

/// The size of a request's URL and headers.
pub(super) fn head_bytes<B>(request: &Request<B>) -> usize {
    let headers = request.headers().iter().map(|(name, value)| name.as_str().len() + value.len());
    request.uri().path_and_query().map_or(0, |path| path.as_str().len()) + headers.sum::<usize>()
}

fn is_one_of(uri: &Uri, calls: &[&str]) -> bool {
    calls.iter().any(|call| uri.path().ends_with(call))
}

/// The conditions that are checked again whenever a long-lived RPC responds.
#[derive(Default)]
struct Guards {
    /// Whether the stream fails when the cluster has no leader.
    needs_leader: bool,
    /// The login whose token must still be valid. If an outage prevents the check, the stream waits
    /// for the outage to end, or fails if `needs_leader` is set.
    login: Option<Login>,
}

/// Responds with a stream of batches of messages, and checks `guards` before each batch is sent.
fn streaming_response<A: Framed>(
    ctx: Arc<CallContext>,
    origin: Origin,
    guards: Guards,
    batches: impl Stream<Item = Result<Vec<A>, Status>> + Send + 'static,
) -> Response<Body> {
    let needs_exact_message = guards.needs_leader;
    // There may be many idle streams (I14). `try_unfold` has room for two copies of its state, so
    // that is boxed, and so are the futures that only logins need.
    let state = Box::new((Arc::clone(&ctx), guards, batches.boxed()));
    let guarded = stream::try_unfold(state, |mut state| async {
        let (ctx, Guards { needs_leader, login }, batches) = &mut *state;
        let next = async {
            if *needs_leader {
                ctx.membership.poller().while_has_leader(batches.try_next().map_err(EtcdError::Other)).await
            } else {
                batches.try_next().await.map_err(EtcdError::Other)
            }
        };
        // End the stream when its token becomes invalid, even if the stream is idle. Otherwise the
        // error would arrive in place of the next event, and a client that then starts a new watch
        // would miss that event.
        let revoked = async {
            match login {
                Some(login) => Box::pin(login.revoked()).await,
                None => std::future::pending().await,
            }
        };
        let next = tokio::select! {
            biased;
            next = next => next?,
            () = revoked => return Err(EtcdError::BadToken.into()),
        };

        if let Some(login) = login {
            Box::pin(confirm(login, *needs_leader)).await?;
        }
        Ok(next.map(|next| (next, state)))
    });
    grpc::streaming(guarded.map_err(move |status| {
        origin.log_denial(ctx.user(), &status);
        if needs_exact_message { status } else { ctx.with_refusal(status) }
    }))
}

/// Confirms that a stream's token is still valid. Waits through an outage, unless `needs_leader`.
async fn confirm(login: &mut Login, needs_leader: bool) -> Result<(), EtcdError> {
    loop {
        match login.confirm().await {
            Err(error) if error.is_outage() && !needs_leader => tokio::time::sleep(RETRY_PAUSE).await,
            confirmed => return confirmed,
        }
    }
}

/// Wraps each message in its own batch.
fn one_by_one<A>(
    messages: impl Stream<Item = Result<A, Status>>,
) -> impl Stream<Item = Result<Vec<A>, Status>> {
    messages.map_ok(|message| vec![message])
}

fn route<'a>(
    ctx: Arc<CallContext>,
    reader: RequestReader,
    origin: &'a Origin,
    guards: Guards,
) -> ResponseFuture<'a> {
    match reader.path() {
        "/etcdserverpb.KV/Range" => async move { ctx.range_unary(reader.unary().await?).await }.boxed(),
        "/etcdserverpb.KV/Put" => async move {
            let mut share = Share::new(&ctx.limiter);
            let response = ctx.put(reader.unary().await?, &mut share).await?;
            grpc::unary_charged(&ctx.limiter, &response, Some(share))
        }
        .boxed(),
        "/etcdserverpb.KV/DeleteRange" => async move {
            let mut share = Share::new(&ctx.limiter);
            let response = ctx.delete_range(reader.unary().await?, &mut share).await?;
            grpc::unary_charged(&ctx.limiter, &response, Some(share))
        }
        .boxed(),
        "/etcdserverpb.KV/Txn" => async move {
            let mut share = Share::new(&ctx.limiter);
            let response = ctx.txn(reader.unary().await?, &mut share).await?;
            activity::count_operations(&response);
            grpc::unary_charged(&ctx.limiter, &response, Some(share))
        }
        .boxed(),
        "/etcdserverpb.KV/RangeStream" => async move {
            let (pages, reservation) = ctx.range_stream(reader.unary().await?).await?;
            let response = streaming_response(ctx, origin.clone(), Guards::default(), one_by_one(pages));
            Ok(reservation.attach_to_response(response))
        }
        .boxed(),
        "/etcdserverpb.Watch/Watch" => async move {
            let batches =
                watch::watch(Arc::clone(&ctx), origin.clone(), guards.login.clone(), requests(reader));
            Ok(streaming_response(ctx, origin.clone(), guards, batches))
        }
        .boxed(),
        "/etcdserverpb.Lease/LeaseKeepAlive" => async move {
            let batches = lease::keep_alive(Arc::clone(&ctx), requests(reader));
            Ok(streaming_response(ctx, origin.clone(), guards, batches))
        }
        .boxed(),
        "/v3electionpb.Election/Observe" => async move {
            let leaders = election::observe(Arc::clone(&ctx), &reader.unary().await?);
            Ok(streaming_response(ctx, origin.clone(), guards, one_by_one(leaders)))
        }
        .boxed(),
        "/v3lockpb.Lock/Lock" => async move {
            grpc::unary_charged(&ctx.limiter, &ctx.lock(reader.unary().await?, guards.login).await?, None)
        }
        .boxed(),
        "/v3electionpb.Election/Campaign" => async move {
            grpc::unary_charged(&ctx.limiter, &ctx.campaign(reader.unary().await?, guards.login).await?, None)
        }
        .boxed(),
        "/etcdserverpb.Maintenance/Status" => {
            async move { grpc::unary_with_tail(&ctx.status(reader.unary().await?).await?) }.boxed()
        }
        "/etcdserverpb.Maintenance/Snapshot" => async move {
            let batches = snapshot::snapshot(Arc::clone(&ctx), reader.unary().await?).await?;
            Ok(streaming_response(ctx, origin.clone(), Guards::default(), batches))
        }
        .boxed(),
        "/grpc.health.v1.Health/Watch" => {
            async { Ok(grpc::streaming(one_by_one(health::watch(&reader.unary().await?)))) }.boxed()
        }
        "/etcdserverpb.Cluster/MemberAdd"
        | "/etcdserverpb.Cluster/MemberRemove"
        | "/etcdserverpb.Cluster/MemberUpdate"
        | "/etcdserverpb.Cluster/MemberPromote"
            if ctx.membership.registry().is_none() =>
        {
            unimplemented(
                "members can't be changed through the etcd API in this deployment, where the listed \
                 members are gateways. Start or stop a gateway, or use `synod admin change` to change \
                 acceptors, proposers and learners",
            )
        }
        "/etcdserverpb.Maintenance/Downgrade" => {
            unimplemented("Synod doesn't support etcd's Downgrade request")
        }
        _ => route_unary(ctx, reader),
    }
}

fn unimplemented(text: &'static str) -> ResponseFuture<'static> {
    async move { Err(Status::unimplemented(text)) }.boxed()
}

/// Routes the methods with one request and one response that need no special handling.
fn route_unary(ctx: Arc<CallContext>, reader: RequestReader) -> ResponseFuture<'static> {
    macro_rules! calls {
        ($($path:literal => $call:ident,)*) => {
            match reader.path() {
                $($path => async move { grpc::unary_charged(&ctx.limiter, &ctx.$call(reader.unary().await?).await?, None) }.boxed(),)*
                _ => unimplemented("Synod doesn't implement this method"),
            }
        };
    }
    calls! {
        "/etcdserverpb.KV/Compact" => compact,
        "/etcdserverpb.Lease/LeaseGrant" => lease_grant,
        "/etcdserverpb.Lease/LeaseRevoke" => lease_revoke,
        "/etcdserverpb.Lease/LeaseTimeToLive" => lease_time_to_live,
        "/etcdserverpb.Lease/LeaseLeases" => lease_leases,
        "/etcdserverpb.Cluster/MemberList" => member_list,
        "/etcdserverpb.Cluster/MemberAdd" => member_add,
        "/etcdserverpb.Cluster/MemberRemove" => member_remove,
        "/etcdserverpb.Cluster/MemberUpdate" => member_update,
        "/etcdserverpb.Cluster/MemberPromote" => member_promote,
        "/etcdserverpb.Maintenance/Alarm" => alarm,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn i14_only_the_rpcs_that_join_a_queue_need_a_waiters_headroom() {
        let kind = |path| lasting_kind(&Uri::from_static(path));
        for path in ["/v3lockpb.Lock/Lock", "/v3electionpb.Election/Campaign"] {
            assert_eq!(kind(path), Lasting::Waiter, "I14: {path}");
        }
        for path in [
            "/v3electionpb.Election/Observe",
            "/etcdserverpb.Watch/Watch",
            "/etcdserverpb.Lease/LeaseKeepAlive",
        ] {
            assert_eq!(kind(path), Lasting::Stream, "A8: {path}");
        }
    }
}
