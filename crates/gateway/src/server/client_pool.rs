//! The pool of Synod clients of one worker thread.
//!
//! Each actor has its own client, and the cluster decides what that actor may do. Anonymous callers
//! share one client: they may do everything, unless logins are required.
//!
//! A cluster may have a certificate name for each of thousands of hosts. So all but the first few
//! clients are [frugal](Client::frugal). The cluster still knows the actor of each request, and the
//! pool never needs to know whether logins are on (A7, A8).

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use hyper::Request;
use synod_client::rights::Actor;
use synod_client::{Client, Crowd, Options};
use synod_link::ClientIdentity;
use synod_operator::ScopedCluster;
use synod_protocol::metamorphic::Cap;

use crate::authentication::Logins;
use crate::authentication::identity::Authenticator;
use crate::context::{CallContext, requires_leader};
use crate::error::EtcdError;
use crate::limits::Caller;
use crate::membership::Membership;
use crate::server::router::lasting_call_bytes;
use crate::settings::RETRY_PAUSE;

/// The number of cached user contexts at which the unused ones are dropped.
const MAX_CACHED_USERS: Cap<usize> = Cap::size(256, 1..=2);
/// So many users get clients with their own sockets to the leader, which is the quickest route.
const MAX_DIRECT_USERS: usize = 4;
/// How long an applied delete waits for the count of its keys, which etcd's response must contain.
const DELETE_COUNT_TIMEOUT: Duration = Duration::from_secs(3_600);

/// The call contexts of one worker thread.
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

    /// The context for anonymous callers at this address.
    pub(crate) fn anonymous(&self, address: IpAddr) -> Arc<CallContext> {
        let limiter = self.base_context.membership.limiters().of(Caller::Address(address.to_canonical()));
        Arc::new(CallContext { limiter, ..CallContext::clone(&self.base_context) })
    }

    /// The context for a request. If a token identifies the caller, its `Login` is added to the
    /// request's extensions.
    pub(crate) async fn context_for<B>(
        &self,
        request: &mut Request<B>,
        identity: &ClientIdentity,
        anonymous: &Arc<CallContext>,
    ) -> Result<Arc<CallContext>, EtcdError> {
        // A client that logs in again may still send its expired token.
        if ["/Authenticate", "/authenticate"].iter().any(|end| request.uri().path().ends_with(end)) {
            return Ok(Arc::clone(anonymous));
        }

        let mut reservation = None;
        let (actor, login) = loop {
            match self.authenticator.identify(identity, request.headers()).await {
                Err(error) if error.is_outage() && waits_through_outages(request) => {
                    // The wait may be long, so the call counts against its address.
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
        let mut users = self.users.lock().unwrap_or_else(PoisonError::into_inner);
        if users.len() >= MAX_CACHED_USERS.get() && !users.contains_key(&actor) {
            // Running calls hold a reference to their context.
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
        let users: Vec<_> =
            self.users.lock().unwrap_or_else(PoisonError::into_inner).values().cloned().collect();
        join_all(users.iter().chain([&self.base_context]).map(|ctx| ctx.client.close())).await;
        // That has ended the calls that waited for locks. Wait until their keys are removed.
        if let Err(error) = self.base_context.admin_client.close().await {
            tracing::warn!(
                %error,
                "stopping without the cluster's answer; keys of waiting lock calls may stay until their leases end"
            );
        }
    }
}

/// Whether this is a watch that requires no leader. Go's client would never resume it after the
/// error "no leader".
fn waits_through_outages<B>(request: &Request<B>) -> bool {
    let path = request.uri().path();
    (path == "/etcdserverpb.Watch/Watch" || path.ends_with("/watch")) && !requires_leader(request.headers())
}
