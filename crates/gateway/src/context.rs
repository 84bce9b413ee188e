//! The context in which a call is handled, and the checks that all services share.
//!
//! Each of etcd's services adds its handlers to [`CallContext`] in its own module. The context is
//! only a bundle of handles: it has no mutable state of its own.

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
use tonic::{Code, Status};

use crate::api::etcdserverpb::ResponseHeader;
use crate::authentication::Logins;
use crate::convert::etcd_revision;
use crate::count_cache::CountCache;
use crate::error::EtcdError;
use crate::limits::CallerLimiter;
use crate::membership::Membership;
use crate::membership::poller::ClusterPoller;
use crate::settings::REQUEST_TIMEOUT;
use crate::shared_watch::PollRegistry;

/// How long a request that can do without a quorum waits for one.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);
/// Time between two reads from a learner that hasn't reached the high-water mark.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(20);

/// The metadata with which a client asks to fail at once while there is no leader.
static HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// Who may make a call that needs no right to any key, while logins are on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Audience {
    Users,
    /// Also the holder of a certificate whose [subject](CallContext::subject) is no user.
    Identified,
}

/// What a service needs to handle a call: the caller's client and limits, and the gateway's shared
/// state. There is one for each user on a thread, and one for the anonymous calls of each
/// connection.
#[derive(Clone, Debug)]
pub(crate) struct CallContext {
    /// Acts with the caller's rights.
    pub(crate) client: Client,
    /// Acts with the gateway's own rights: it may do everything.
    pub(crate) admin_client: Client,
    /// The watch polls that `client` has in flight.
    pub(crate) watch_polls: Arc<PollRegistry>,
    /// The ranges that `client` has counted lately.
    pub(crate) counts: Arc<CountCache>,
    /// For whom `client` acts.
    pub(crate) actor: Actor,
    pub(crate) membership: Arc<Membership>,
    pub(crate) logins: Arc<Logins>,
    pub(crate) limiter: Arc<CallerLimiter>,
}

impl CallContext {
    /// Runs a write that the storage quota may refuse. A member that opened its ports without a
    /// leader may have yet to apply its quota. The refused write, which had no effect, then waits
    /// for that and runs again.
    pub(crate) async fn under_current_quota<T, F: Future<Output = Result<T, CallError>>>(
        &self,
        write: impl Fn() -> F,
    ) -> Result<T, CallError> {
        loop {
            let starting = self.membership.registry().filter(|registry| !registry.is_quota_applied());
            let registry = match (write().await, starting) {
                (Err(CallError::Failed(Failure::Refused(Refusal::FULL))), Some(registry)) => registry,
                (result, _) => return result,
            };

            let applied = Box::pin(tokio::time::timeout(REQUEST_TIMEOUT, registry.wait_for_quota()));
            applied.await.map_err(|_| Failure::OUT_OF_TIME)?;
        }
    }

    /// The header of a response at `revision`. Later reads at this gateway see that revision.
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

    /// Makes a write that is neither a put nor a transaction. Returns the header of its response,
    /// with the revision at which the cluster has applied it.
    pub(crate) async fn write(
        &self,
        operation: Operation<Bytes>,
    ) -> Result<Option<ResponseHeader>, EtcdError> {
        let (outcome, receipt) = self.client.write_with_receipt(operation).await?;
        self.header_of_write(outcome, receipt).await
    }

    /// The header of such a write, once the cluster has answered it.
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
            // The write has changed no key, and no learner can tell when. It has taken effect, so
            // no error may claim otherwise.
            (_, None) => self.current_revision().await.map_err(|_| EtcdError::TimedOut)?,
        };
        Ok(self.header(revision))
    }

    /// The memory of a list that is streamed to a client: a page from the learner, and one on its
    /// way out. A value may exceed each.
    pub(crate) fn streamed_list_bytes(&self) -> usize {
        2 * (self.membership.cluster().tuning.chunk_bytes + self.value_limit()) as usize
    }

    /// The limit of a value, as far as this gateway knows it.
    #[inline]
    pub(crate) fn value_limit(&self) -> u64 {
        self.membership.cluster().limits.value_bytes.max(self.membership.poller().value_limit())
    }

    /// The name of the caller's user; empty if it has none.
    pub(crate) fn user(&self) -> &str {
        self.actor.borrowed().name()
    }

    /// The common name of the certificate, if that identifies the caller. It needn't be a user's.
    pub(crate) fn subject(&self) -> Option<&str> {
        if let Actor::Login { user, since: None } = &self.actor { Some(user) } else { None }
    }

    /// The current revision, from a linearizable read.
    pub(crate) async fn current_revision(&self) -> Result<Revision, EtcdError> {
        let client = self.admin_client.with_deadline(self.membership.poller().read_timeout(REQUEST_TIMEOUT));
        Ok(current_revision(&client, Consistency::Linearizable).await?)
    }

    /// The revision at which the caller's reads with this consistency are served.
    pub(crate) async fn revision(&self, consistency: Consistency) -> Result<Revision, CallError> {
        match consistency {
            Consistency::Linearizable => current_revision(&self.client, consistency).await,
            Consistency::Stale => local_revision(&self.client, self.membership.poller()).await,
        }
    }

    /// The current revision, or if no quorum answers soon, that of a serializable read. Also
    /// returns whether it is the current one.
    pub(crate) async fn newest_revision(&self) -> Result<(Revision, bool), CallError> {
        match self.current_revision_soon(KeyRange::none()).await {
            Ok(current) => Ok((current, true)),
            Err(_) => Ok((self.revision(Consistency::Stale).await?, false)),
        }
    }

    /// The current revision, if a quorum answers soon, and the caller may read `keys`.
    pub(crate) async fn current_revision_soon(&self, keys: KeyRange) -> Result<Revision, EtcdError> {
        let timeout = self.membership.poller().read_timeout(QUORUM_TIMEOUT);
        let mut list = self.client.with_deadline(timeout).list(keys).limit(0);
        self.membership.poller().while_has_leader(async { Ok(list.next().await?) }).await?;
        Ok(list.revision().unwrap_or_default())
    }

    /// The same as its learner knows it, without a quorum.
    pub(crate) async fn local_revision_soon(&self, keys: KeyRange) -> Option<Revision> {
        let mut list = self.client.with_deadline(QUORUM_TIMEOUT).list(keys).with(Consistency::Stale).limit(0);
        list.next().await.ok()?;
        list.revision()
    }

    /// Whether the client has asked to fail rather than wait for a leader. Fails if it has, and
    /// there is no leader.
    pub(crate) fn needs_leader(&self, headers: &HeaderMap) -> Result<bool, EtcdError> {
        let is_required = requires_leader(headers);
        if is_required && !self.membership.poller().has_leader() {
            Err(EtcdError::NoLeader)
        } else {
            Ok(is_required)
        }
    }

    /// Adds to an outage why this gateway refuses the cluster that answers, if it does (S13).
    pub(crate) fn with_refusal(&self, status: Status) -> Status {
        if status.code() == Code::Unavailable
            && let Some(why) = self.client.firm_refusal()
        {
            return Status::unavailable(format!("{}; its gateway says: {why}", status.message()));
        }
        status
    }

    /// Whether permissions may hide some keys from this caller, as far as its learner knows.
    pub(crate) async fn is_restricted(&self) -> bool {
        self.actor != Actor::Nobody
            || !self.client.rights_with(Consistency::Stale).await.is_ok_and(|rights| !rights.login)
    }

    /// The users and roles that the caller may see, and whether it may see all of them.
    pub(crate) async fn rights(&self) -> Result<(Rights, bool), EtcdError> {
        self.rights_with(Consistency::Linearizable).await
    }

    pub(crate) async fn rights_with(&self, consistency: Consistency) -> Result<(Rights, bool), EtcdError> {
        let _job = self.limiter.begin_job().await;
        // Every user may read its own rights.
        let rights =
            self.client.rights_with(consistency).await.map_err(|error| self.as_no_user(error.into()))?;
        let is_auth_disabled = !rights.login && !matches!(self.actor, Actor::User(_));
        let user = rights.users.get(self.user());
        let is_root = is_auth_disabled || user.is_some_and(|user| user.roles.contains(ROOT));
        Ok((rights, is_root))
    }

    /// etcd's error in a call for root, after a check that every existing user passes has failed.
    fn as_no_user(&self, error: EtcdError) -> EtcdError {
        match (error, self.subject()) {
            (EtcdError::Denied, Some("")) => EtcdError::NotLoggedIn,
            (EtcdError::Denied, Some(_)) => EtcdError::UnknownCaller,
            (error, _) => error,
        }
    }

    /// Refuses a certificate that names no user, as etcd does in the calls that it keeps for root.
    pub(crate) async fn check_subject(&self) -> Result<(), EtcdError> {
        if self.subject().is_none() {
            return Ok(());
        }
        self.admit(Audience::Users, Consistency::Linearizable).await
    }

    /// Refuses a caller outside this audience.
    pub(crate) async fn admit(&self, audience: Audience, consistency: Consistency) -> Result<(), EtcdError> {
        if audience == Audience::Identified && self.subject().is_some() {
            return Ok(());
        }
        self.check_login(consistency).await.map_err(|error| self.as_no_user(error))
    }

    /// Fails unless the caller has root's rights. Returns all users and roles.
    pub(crate) async fn check_root(&self) -> Result<Rights, EtcdError> {
        let (rights, is_root) = self.rights().await?;
        if is_root { Ok(rights) } else { Err(EtcdError::Denied) }
    }

    /// Refuses an anonymous caller while logins are required. Any user passes, whatever its rights.
    pub(crate) async fn check_login(&self, consistency: Consistency) -> Result<(), EtcdError> {
        match self.client.record("", consistency).await {
            Ok(_) => Ok(()),
            // A removed user's certificate is denied too, but only an existing user can read its
            // rights.
            Err(CallError::Failed(Failure::Refused(Refusal::Denied))) => {
                Ok(self.client.rights_with(consistency).await.map(drop)?)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Checks the login, and refreshes the poller. Returns the current revision, or without a
    /// quorum that of some learner.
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

    /// Refuses a caller that has no right to any key, before its large request is buffered. The
    /// cluster checks each key later.
    pub(crate) async fn authorize_large_request(&self) -> Result<(), EtcdError> {
        if self.limiter.is_recently_authorized() {
            return Ok(());
        }
        let check = async {
            // A user whose roles have no grants may do either everything or nothing.
            if self.client.rights().await?.roles.values().all(|grants| grants.is_empty()) {
                self.client.list(KeyRange::all()).limit(0).next().await?;
            }
            Ok(())
        };
        match check.await {
            Err(CallError::Failed(Failure::Refused(refusal))) => return Err(refusal.into()),
            // The call itself will report any other error.
            Ok(()) | Err(_) => self.limiter.mark_authorized(),
        }
        Ok(())
    }
}

/// The revision of the client's learner, once that has reached the high-water mark.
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

    // A quorum read waits for the learner, or fails over. Without a quorum, the learner may still
    // catch up from its peers.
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

/// Whether a quorum soon confirms that the cluster has reached `revision`. Then the high-water mark
/// rises to it.
pub(crate) async fn confirm_revision(client: &Client, poller: &ClusterPoller, revision: Revision) -> bool {
    let client = client.with_deadline(poller.read_timeout(QUORUM_TIMEOUT));
    let current = async { Ok(current_revision(&client, Consistency::Linearizable).await?) };
    let is_reached = poller.while_has_leader(current).await.is_ok_and(|current| current >= revision);
    if is_reached {
        poller.high_water().raise(revision);
    }
    is_reached
}

/// The current revision. Reading it needs no rights.
pub(crate) async fn current_revision(
    client: &Client,
    consistency: Consistency,
) -> Result<Revision, CallError> {
    let mut list = client.list(KeyRange::none()).with(consistency).limit(0);
    list.next().await?;
    Ok(list.revision().unwrap_or(Revision::ZERO))
}
