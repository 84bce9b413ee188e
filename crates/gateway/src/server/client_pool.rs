//! The Synod clients through which one worker thread sends its requests to the cluster.
//!
//! Each actor (the user on whose behalf a request runs) has its own client, and the cluster checks
//! that actor's permissions. All anonymous requests share one client, which has full access unless
//! authentication is enabled.
//!
//! There can be thousands of actors, for example if each host has its own certificate name. To save
//! connections, all but the first few clients are [frugal](Client::frugal), which means that each
//! keeps only a single connection.
//!
//! Because actors don't share a client, the cluster knows the actor of every request. It can thus
//! enforce permissions (rule A7) and per-user limits (rule A8) itself, and the pool never needs to
//! know whether authentication is enabled.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use hyper::Request;
use parking_lot::Mutex;
use synod_admin::ScopedCluster;
use synod_client::rights::Actor;
use synod_client::{Client, Crowd, Options};
use synod_link::ClientIdentity;
use synod_protocol::metamorphic::Cap;

use crate::authentication::Logins;
use crate::authentication::identity::Authenticator;
use crate::context::{CallContext, requires_leader};
use crate::error::EtcdError;
use crate::limits::Caller;
use crate::membership::Membership;
use crate::server::router::lasting_call_bytes;
use crate::settings::RETRY_PAUSE;

/// Once this many user contexts are cached, the unused ones are dropped before another is added.
const MAX_CACHED_USERS: Cap<usize> = Cap::size(256, 1..=2);
/// The number of users whose clients aren't frugal. These clients have their own connections to the
/// leader, which is the fastest route for writes.
const MAX_DIRECT_USERS: usize = 4;
/// How long a delete waits for the number of keys that it has deleted, which etcd's response must
/// contain. A large delete takes effect at once, but the learner counts its keys afterwards.
const DELETE_COUNT_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The request contexts of one worker thread. Each actor has one context, which holds its Synod
/// client and its limits.
pub(crate) struct ClientPool {
    cluster: ScopedCluster,
    options: Options,
    /// The anonymous context from which all others are derived.
    base_context: Arc<CallContext>,
    authenticator: Arc<Authenticator>,
    users: Mutex<HashMap<Actor, Arc<CallContext>>>,
    crowd: Arc<Crowd>,
}

impl ClientPool {
    pub(crate) fn new(
        cluster: ScopedCluster,
        options: Options,
        membership: Arc<Membership>,
        logins: Arc<Logins>,
    ) -> ClientPool {
        let admin_client = Client::connect(cluster.to_cluster(), options).leaving_idle_sessions();
        admin_client.wait_for_disks();
        let client =
            Client::acting_for(Some(Actor::Nobody), cluster.to_cluster(), options).leaving_idle_sessions();
        client.wait_for_counts(DELETE_COUNT_TIMEOUT);
        client.wait_for_disks();
        let limiter = membership.limiters().of(Caller::Address(Ipv4Addr::UNSPECIFIED.into()));
        let authenticator =
            Authenticator::new(admin_client.clone(), Arc::clone(&membership), Arc::clone(&logins));

        let base_context = Arc::new(CallContext {
            client,
            admin_client,
            watch_polls: Arc::default(),
            counts: Arc::default(),
            actor: Actor::Nobody,
            membership,
            logins,
            limiter,
            requester: None,
        });
        ClientPool {
            cluster,
            options,
            base_context,
            authenticator,
            users: Mutex::default(),
            crowd: Arc::default(),
        }
    }

    /// Creates the context for the anonymous requests from this address.
    pub(crate) fn anonymous(&self, address: IpAddr) -> Arc<CallContext> {
        let limiter = self.base_context.membership.limiters().of(Caller::Address(address.to_canonical()));
        Arc::new(CallContext { limiter, ..CallContext::clone(&self.base_context) })
    }

    /// Authenticates a request, and returns the context of its actor. If a token identified the
    /// actor, a `Login` is added to the request's extensions.
    pub(crate) async fn context_for<B>(
        &self,
        request: &mut Request<B>,
        identity: &ClientIdentity,
        anonymous: &Arc<CallContext>,
    ) -> Result<Arc<CallContext>, EtcdError> {
        // Treat a login request as anonymous, because a client that logs in again may still send
        // its expired token.
        if ["/Authenticate", "/authenticate"].iter().any(|end| request.uri().path().ends_with(end)) {
            return Ok(Arc::clone(anonymous));
        }

        let mut reservation = None;
        let (actor, login) = loop {
            match self.authenticator.identify(identity, request.headers()).await {
                Err(error) if error.is_outage() && waits_through_outages(request) => {
                    // The wait may be long, so charge the request's memory to the client's address.
                    let reservation =
                        reservation.get_or_insert_with(|| anonymous.limiter.empty_reservation());
                    reservation.resize(lasting_call_bytes(request))?;
                    Box::pin(tokio::time::sleep(RETRY_PAUSE)).await;
                }
                identified => break identified?,
            }
        };

        if let Some(login) = login {
            request.extensions_mut().insert(login);
        }
        Ok(if actor == Actor::Nobody { Arc::clone(anonymous) } else { self.user_context(actor) })
    }

    fn user_context(&self, actor: Actor) -> Arc<CallContext> {
        let mut users = self.users.lock();
        if users.len() >= MAX_CACHED_USERS.get() && !users.contains_key(&actor) {
            // Requests in progress hold a reference to their context, and so keep it cached.
            users.retain(|_, ctx| Arc::strong_count(ctx) > 1);
        }

        let is_crowded = users.len() >= MAX_DIRECT_USERS;
        let ctx = users.entry(actor).or_insert_with_key(|actor| {
            let client = Client::acting_for(Some(actor.clone()), self.cluster.to_cluster(), self.options)
                .leaving_idle_sessions();
            let client = if is_crowded { client.frugal(Arc::clone(&self.crowd)) } else { client };
            client.wait_for_counts(DELETE_COUNT_TIMEOUT);
            client.wait_for_disks();
            let limiter =
                self.base_context.membership.limiters().of(Caller::User(actor.borrowed().name().into()));
            Arc::new(CallContext {
                client,
                watch_polls: Arc::default(),
                counts: Arc::default(),
                actor: actor.clone(),
                limiter,
                ..CallContext::clone(&self.base_context)
            })
        });
        Arc::clone(ctx)
    }

    /// Closes all sessions, which the cluster would otherwise expire later.
    pub(crate) async fn close(&self) {
        let users: Vec<_> = self.users.lock().values().cloned().collect();
        join_all(users.iter().chain([&self.base_context]).map(|ctx| ctx.client.close())).await;

        // Now that those clients are closed, the requests that were waiting for locks fail. Their
        // lock keys are deleted through `admin_client`, the gateway's own unrestricted client, so
        // close that client last. Its `close` waits for the deletes.
        if let Err(error) = self.base_context.admin_client.close().await {
            tracing::warn!(
                %error,
                "the cluster didn't confirm the shutdown; the keys of pending lock requests may remain \
                 until their leases expire"
            );
        }
    }
}

/// Whether this request should wait for an outage to end, instead of failing. That is the case for
/// a watch stream without etcd's "require leader" option. After a "no leader" error, etcd's Go
/// client would never resume such a watch.
fn waits_through_outages<B>(request: &Request<B>) -> bool {
    let path = request.uri().path();
    (path == "/etcdserverpb.Watch/Watch" || path.ends_with("/watch")) && !requires_leader(request.headers())
}
