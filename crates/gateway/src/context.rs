//! The context in which a request is handled, and the checks and helpers that all services share.
//!
//! Each of etcd's services adds its handlers to [`CallContext`] in its own module. The context is
//! only a bundle of handles, and has no mutable state of its own.
//!
//! The *high-water mark* is the highest revision that this gateway has reported to a client or seen
//! in a quorum read. A serializable read must not return an older state than that. See
//! `membership::high_water`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::try_join;
use hyper::HeaderMap;
use hyper::header::HeaderName;
use synod_client::rights::{Actor, ROOT, Rights};
use synod_client::{At, CallError, Client, Consistency, Failure, KeyRange, Outcome, Refusal};
use synod_protocol::command::Operation;
use synod_protocol::{Receipt, Revision};
use tokio::sync::SemaphorePermit;
use tonic::{Code, Status};

use crate::api::etcdserverpb::ResponseHeader;
use crate::audit::{PendingWrite, Requester, Written};
use crate::authentication::Logins;
use crate::convert::etcd_revision;
use crate::count_cache::CountCache;
use crate::error::EtcdError;
use crate::limits::CallerLimiter;
use crate::limits::request_size::LARGE_MESSAGE_BYTES;
use crate::membership::Membership;
use crate::membership::poller::ClusterPoller;
use crate::settings::REQUEST_TIMEOUT;
use crate::shared_watch::PollRegistry;

/// The timeout of a quorum read if the request can continue without its result.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval between two reads while the gateway waits for a learner to reach the high-water
/// mark.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(20);

/// The gRPC metadata with which a client requests an immediate failure while there is no leader.
static HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// Some requests need no permission on any key. This type says which clients may send such a
/// request while authentication is enabled.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Audience {
    /// Existing users.
    Users,
    /// Existing users, and also clients that are identified by a certificate whose
    /// [subject](CallContext::subject) isn't the name of a user.
    Identified,
}

/// Everything that a service needs to handle a request: a Synod client with the requester's
/// permissions, the tenant's limits, and the gateway's shared state.
///
/// Each thread has one context per user. Each connection also has a context for its anonymous
/// requests.
#[derive(Clone, Debug)]
pub(crate) struct CallContext {
    /// A Synod client with the requester's permissions.
    pub(crate) client: Client,
    /// A Synod client with the gateway's own permissions, which are unrestricted.
    pub(crate) admin_client: Client,
    /// The long polls that `client` has in flight for watches. Watches of the same keys share a
    /// poll.
    pub(crate) watch_polls: Arc<PollRegistry>,
    /// The key counts of the ranges that `client` has listed recently.
    pub(crate) counts: Arc<CountCache>,
    /// The identity on whose behalf `client` acts.
    pub(crate) actor: Actor,
    pub(crate) membership: Arc<Membership>,
    pub(crate) logins: Arc<Logins>,
    pub(crate) limiter: Arc<CallerLimiter>,
    /// Present only while the audit log is enabled. Each request then has a context of its own.
    pub(crate) requester: Option<Requester>,
}

impl CallContext {
    /// Waits until a write of `bytes` may be sent to the cluster. Keep the result until the cluster
    /// has answered. Small writes never wait.
    pub(crate) async fn admit_write(
        &self,
        bytes: usize,
    ) -> Result<Option<[SemaphorePermit<'_>; 2]>, EtcdError> {
        if bytes <= LARGE_MESSAGE_BYTES {
            return Ok(None);
        }
        let permits = Box::pin(tokio::time::timeout(REQUEST_TIMEOUT, self.limiter.begin_write(bytes)));
        permits.await.map_err(|_| EtcdError::TimedOut)
    }

    /// Runs a write that the storage quota may reject.
    ///
    /// In etcd mode, a member sets the cluster's quota from its flags. If the member started
    /// without a leader, it may not have done so yet, and an outdated quota may reject the write. A
    /// rejected write has no effect, so this function then waits until the quota is set, and runs
    /// the write again.
    pub(crate) async fn under_current_quota<T: Written, F: Future<Output = Result<T, CallError>>>(
        &self,
        write: impl Fn() -> F,
    ) -> Result<T, CallError> {
        loop {
            let awaiting_quota = self.membership.registry().filter(|registry| !registry.is_quota_applied());
            let pending = PendingWrite::begin(self.requester.as_ref());
            let result = write().await;
            pending.end(&result);

            let registry = match (result, awaiting_quota) {
                (Err(CallError::Failed(Failure::Refused(Refusal::FULL))), Some(registry)) => registry,
                (result, _) => return result,
            };

            let applied = Box::pin(tokio::time::timeout(REQUEST_TIMEOUT, registry.wait_for_quota()));
            applied.await.map_err(|_| Failure::OUT_OF_TIME)?;
        }
    }

    /// Returns the header of a response at `revision`. Also raises the high-water mark, so that
    /// later reads at this gateway see that revision.
    pub(crate) fn header(&self, revision: Revision) -> Option<ResponseHeader> {
        let poller = self.membership.poller();
        poller.high_water().raise(revision);
        Some(ResponseHeader {
            cluster_id: self.membership.cluster_id(),
            member_id: self.membership.member_id(),
            revision: etcd_revision(revision),
            raft_term: poller.term(),
        })
    }

    /// Runs a write that is neither a put nor a transaction. Returns the header for its response,
    /// with the revision at which the cluster applied the write.
    pub(crate) async fn write(
        &self,
        operation: Operation<Bytes>,
    ) -> Result<Option<ResponseHeader>, EtcdError> {
        let (outcome, receipt) = self.write_with_receipt(operation).await?;
        self.header_of_write(outcome, receipt).await
    }

    /// Like [`Client::write_with_receipt`], but also adds the requester to the audit log.
    pub(crate) async fn write_with_receipt(
        &self,
        operation: Operation<Bytes>,
    ) -> Result<(Outcome, Option<Receipt>), CallError> {
        let pending = PendingWrite::begin(self.requester.as_ref());
        let result = self.client.write_with_receipt(operation).await;
        pending.end(&result);
        result
    }

    /// Returns the response header for a write other than a put or a transaction. The `receipt` is
    /// an extra message from the learner, with details that `outcome` lacks, such as the write's
    /// revision.
    ///
    /// Fails if the write was a compaction of an already compacted revision.
    pub(crate) async fn header_of_write(
        &self,
        outcome: Outcome,
        receipt: Option<Receipt>,
    ) -> Result<Option<ResponseHeader>, EtcdError> {
        let revision = match (outcome, receipt) {
            (_, Some(Receipt { was_compacted: true, .. })) => return Err(EtcdError::Compacted),
            (_, Some(Receipt { revision, .. })) | (Outcome::Deleted { revision: Some(revision) }, None) => {
                revision
            }
            // The write changed no key and has no receipt, so its revision is unknown. Use the
            // current revision instead. If that read fails, report a timeout: any other error would
            // wrongly suggest that the write had no effect.
            (_, None) => self.current_revision().await.map_err(|_| EtcdError::TimedOut)?,
        };
        Ok(self.header(revision))
    }

    /// Returns the memory needed to stream a list to a client: one page from the learner, and one
    /// page that is being sent. Each page may exceed its nominal size by one value.
    pub(crate) fn streamed_list_bytes(&self) -> usize {
        2 * (self.membership.cluster().tuning.chunk_bytes + self.value_limit()) as usize
    }

    /// The maximum size of a value in bytes, as far as this gateway knows.
    #[inline]
    pub(crate) fn value_limit(&self) -> u64 {
        self.membership.cluster().limits.value_bytes.max(self.membership.poller().value_limit())
    }

    /// The name of the requesting user, or an empty string if there is no user.
    pub(crate) fn user(&self) -> &str {
        self.actor.borrowed().name()
    }

    /// The common name in the client's certificate, if the client is authenticated by that
    /// certificate instead of a token. A user with that name need not exist.
    pub(crate) fn subject(&self) -> Option<&str> {
        if let Actor::Login { user, since: None } = &self.actor { Some(user) } else { None }
    }

    /// The current revision, from a linearizable read.
    pub(crate) async fn current_revision(&self) -> Result<Revision, EtcdError> {
        let client = self.admin_client.with_deadline(self.membership.poller().read_timeout(REQUEST_TIMEOUT));
        Ok(current_revision(&client, Consistency::Linearizable).await?)
    }

    /// Returns the revision at which this client's reads with `consistency` are served.
    pub(crate) async fn revision(&self, consistency: Consistency) -> Result<Revision, CallError> {
        match consistency {
            Consistency::Linearizable => current_revision(&self.client, consistency).await,
            Consistency::Stale => local_revision(&self.client, self.membership.poller()).await,
        }
    }

    /// Returns the current revision, and whether a quorum has confirmed it. If no quorum answers
    /// soon, the revision comes from a serializable read.
    pub(crate) async fn newest_revision(&self) -> Result<(Revision, bool), CallError> {
        match self.current_revision_soon(KeyRange::none()).await {
            Ok(current) => Ok((current, true)),
            Err(_) => Ok((self.revision(Consistency::Stale).await?, false)),
        }
    }

    /// Returns the current revision. Fails unless a quorum answers soon and the client may read
    /// `keys`.
    pub(crate) async fn current_revision_soon(&self, keys: KeyRange) -> Result<Revision, EtcdError> {
        let timeout = self.membership.poller().read_timeout(QUORUM_TIMEOUT);
        let mut list = self.client.with_deadline(timeout).list(keys).limit(0);
        self.membership.poller().while_has_leader(async { Ok(list.next().await?) }).await?;
        Ok(list.revision().unwrap_or_default())
    }

    /// Like `current_revision_soon`, but returns the revision of the client's learner, and needs no
    /// quorum.
    pub(crate) async fn local_revision_soon(&self, keys: KeyRange) -> Option<Revision> {
        let mut list = self.client.with_deadline(QUORUM_TIMEOUT).list(keys).with(Consistency::Stale).limit(0);
        list.next().await.ok()?;
        list.revision()
    }

    /// Returns whether the client has asked to fail rather than wait for a leader. Fails with
    /// `NoLeader` if the client has asked for that and there is no leader now.
    pub(crate) fn needs_leader(&self, headers: &HeaderMap) -> Result<bool, EtcdError> {
        let is_required = requires_leader(headers);
        if is_required && !self.membership.poller().has_leader() {
            Err(EtcdError::NoLeader)
        } else {
            Ok(is_required)
        }
    }

    /// The gateway may refuse to use the clusters at its configured addresses, for example because
    /// they are unrelated to its own cluster (rule S13 limits when it may change clusters). Clients
    /// then get `Unavailable`, as in an outage. This function adds the reason for the refusal to
    /// such a status.
    pub(crate) fn with_refusal(&self, status: Status) -> Status {
        if status.code() == Code::Unavailable
            && let Some(why) = self.client.firm_refusal()
        {
            return Status::unavailable(format!("{} (reason given by the gateway: {why})", status.message()));
        }
        status
    }

    /// Whether permissions may hide some keys from this client. The check uses a stale read.
    pub(crate) async fn is_restricted(&self) -> bool {
        self.actor != Actor::Nobody
            || !self.client.rights_with(Consistency::Stale).await.is_ok_and(|rights| !rights.login)
    }

    /// Returns the users and roles that the client may see, and whether the client has root's
    /// permissions. With root's permissions, the client sees all users and roles.
    pub(crate) async fn rights(&self) -> Result<(Rights, bool), EtcdError> {
        self.rights_with(Consistency::Linearizable).await
    }

    pub(crate) async fn rights_with(&self, consistency: Consistency) -> Result<(Rights, bool), EtcdError> {
        let _job = self.limiter.begin_job().await;
        // Every user may read its own permissions, so a denial means that the user doesn't exist.
        let rights = self
            .client
            .rights_with(consistency)
            .await
            .map_err(|error| self.unknown_user_error(error.into()))?;

        let is_auth_disabled = !rights.login && !matches!(self.actor, Actor::User(_));
        let user = rights.users.get(self.user());
        let is_root = is_auth_disabled || user.is_some_and(|user| user.roles.contains(ROOT));
        Ok((rights, is_root))
    }

    /// Converts `Denied` into etcd's error for an unknown user, if the client is identified by its
    /// certificate. Use this only after a check that every existing user passes, where a denial
    /// means that the user doesn't exist.
    fn unknown_user_error(&self, error: EtcdError) -> EtcdError {
        match (error, self.subject()) {
            (EtcdError::Denied, Some("")) => EtcdError::NotLoggedIn,
            (EtcdError::Denied, Some(_)) => EtcdError::UnknownCaller,
            (error, _) => error,
        }
    }

    /// Rejects a client whose certificate names a user that doesn't exist. etcd makes this check in
    /// the RPCs that require root.
    pub(crate) async fn check_subject(&self) -> Result<(), EtcdError> {
        if self.subject().is_none() {
            return Ok(());
        }
        self.admit(Audience::Users, Consistency::Linearizable).await
    }

    /// Rejects a client that isn't part of `audience`.
    pub(crate) async fn admit(&self, audience: Audience, consistency: Consistency) -> Result<(), EtcdError> {
        if audience == Audience::Identified && self.subject().is_some() {
            return Ok(());
        }
        self.check_login(consistency).await.map_err(|error| self.unknown_user_error(error))
    }

    /// Fails unless the client has root's permissions. Returns all users and roles.
    pub(crate) async fn check_root(&self) -> Result<Rights, EtcdError> {
        let (rights, is_root) = self.rights().await?;
        if is_root { Ok(rights) } else { Err(EtcdError::Denied) }
    }

    /// Rejects an anonymous client while authentication is enabled. Every existing user passes,
    /// regardless of permissions.
    pub(crate) async fn check_login(&self, consistency: Consistency) -> Result<(), EtcdError> {
        match self.client.record("", consistency).await {
            Ok(_) => Ok(()),
            // Either the user lacks permission for the empty key, or the certificate belongs to a
            // removed user. To tell these cases apart, read the user's own permissions, which
            // succeeds only for an existing user.
            Err(CallError::Failed(Failure::Refused(Refusal::Denied))) => {
                Ok(self.client.rights_with(consistency).await.map(drop)?)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Checks that the client is part of `audience`, and refreshes the gateway's cached status of
    /// the cluster. Returns the current revision. Without a quorum, returns a learner's revision or
    /// the high-water mark, whichever is higher.
    pub(crate) async fn refresh_status(&self, audience: Audience) -> Result<At<Revision>, EtcdError> {
        let mark = self.membership.poller().high_water().get();
        let short_client = self.admin_client.with_deadline(QUORUM_TIMEOUT);
        let newest = self.membership.poller().while_has_leader(async {
            let login = self.admit(audience, Consistency::Linearizable).map(Ok);
            Ok(try_join(short_client.record("", Consistency::Linearizable), login).await?)
        });

        let (known, consistency) = match newest.await {
            Ok((newest, login)) => login.map(|()| (newest, Consistency::Linearizable))?,
            Err(_) => {
                let known = self.admin_client.record("", Consistency::Stale).await?;
                self.admit(audience, Consistency::Stale).await?;
                (known, Consistency::Stale)
            }
        };

        self.membership.poller().refresh_unless_busy().await;
        let floor = if consistency == Consistency::Stale { mark } else { Revision::ZERO };
        Ok(At { value: known.value.revision.max(floor), slot: known.slot })
    }

    /// Rejects a client that has no permission on any key. Call this before buffering a large
    /// request, so that such a client can't use up memory. The cluster checks the request's own
    /// keys later.
    pub(crate) async fn authorize_large_request(&self) -> Result<(), EtcdError> {
        if self.limiter.is_recently_authorized() {
            return Ok(());
        }

        let check = async {
            // If none of the user's roles grants a permission, the user either is unrestricted,
            // like root, or may do nothing. Listing all keys is denied only in the second case.
            if self.client.rights().await?.roles.values().all(|grants| grants.is_empty()) {
                self.client.list(KeyRange::all()).limit(0).next().await?;
            }
            Ok(())
        };
        match check.await {
            Err(CallError::Failed(Failure::Refused(refusal))) => return Err(refusal.into()),
            // The request itself will report any other error.
            Ok(()) | Err(_) => self.limiter.mark_authorized(),
        }
        Ok(())
    }
}

/// Waits until the client's learner has reached the high-water mark, and returns the learner's
/// revision.
pub(crate) async fn local_revision(client: &Client, poller: &ClusterPoller) -> Result<Revision, CallError> {
    let mark = poller.high_water().get();
    let caught_up = async {
        loop {
            match current_revision(client, Consistency::Stale).await? {
                local if local >= mark => return Ok(local),
                _ => tokio::time::sleep(CATCH_UP_INTERVAL).await,
            }
        }
    };

    let local = current_revision(client, Consistency::Stale).await?;
    if local >= mark {
        return Ok(local);
    }

    // Try two ways at once. A linearizable read waits for the learner to catch up, or fails over to
    // another learner, but it needs a quorum. Without a quorum, the learner may still catch up from
    // its peers, and `caught_up` detects that.
    tokio::select! {
        biased;
        current = current_revision(client, Consistency::Linearizable) => {
            current.inspect(|current| poller.high_water().confirm(mark, *current))
        }
        local = caught_up => local,
    }
}

/// Whether the client has asked to fail rather than wait for a leader.
pub(crate) fn requires_leader(headers: &HeaderMap) -> bool {
    headers.get(&HAS_LEADER).is_some_and(|is_required| is_required == "true")
}

/// Whether a quorum read confirms within a short time that the cluster has reached `revision`. If
/// so, raises the high-water mark to `revision`.
pub(crate) async fn confirm_revision(client: &Client, poller: &ClusterPoller, revision: Revision) -> bool {
    let client = client.with_deadline(poller.read_timeout(QUORUM_TIMEOUT));
    let current = async { Ok(current_revision(&client, Consistency::Linearizable).await?) };
    let is_reached = poller.while_has_leader(current).await.is_ok_and(|current| current >= revision);
    if is_reached {
        poller.high_water().raise(revision);
    }
    is_reached
}

/// Returns the current revision, as a read with `consistency` sees it. This needs no permissions.
pub(crate) async fn current_revision(
    client: &Client,
    consistency: Consistency,
) -> Result<Revision, CallError> {
    let mut list = client.list(KeyRange::none()).with(consistency).limit(0);
    list.next().await?;
    Ok(list.revision().unwrap_or(Revision::ZERO))
}
