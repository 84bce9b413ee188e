//! Leases, as in etcd: a lease expires unless it is renewed within its time to live, and the
//! cluster then deletes its keys (D22, D24).
//!
//! The holder of a [`Lease`] need not renew it. One task per client renews all its leases in
//! batches, after a third of their time to live.

use std::num::NonZeroU64;
use std::time::Duration;

use bytes::Bytes;
use synod_link::host;
use synod_protocol::command::{Operation, Refusal};
use synod_protocol::message::{Consistency, KeyRange, LeaseInfo, RangeQuery};
use synod_protocol::txn::{Action, Txn};
use synod_protocol::{LeaseId, Revision};
use tokio::time::Instant;

use crate::background::{LeaseStatus, LossPolicy, renew_leases};
use crate::client::Client;
use crate::clock::FOREVER;
use crate::driver::lease_key;
use crate::outcome::{At, CallError, Failure, Response};

/// The shortest time to live of a [`Lease`]. A shorter one could hardly be renewed in time.
const MIN_TTL: Duration = Duration::from_secs(1);

/// A lease that is renewed in the background for as long as this handle lives. [`Client::lease`]
/// grants it. Dropping the handle revokes it in the background, and so does [`Client::close`].
///
/// The lease expires no earlier than its time to live after the last acknowledged renewal was sent,
/// provided that no learner's clock is more than a sixteenth too fast. From that moment on, this
/// handle counts it as lost. But a program that was paused may notice late. Where something must
/// never be done twice, don't rely on a lease alone: pass on a fencing token (see
/// [`Lock`](crate::Lock)).
///
/// The cluster doesn't count the time of an outage against a lease. So a lost lease is still
/// renewed until it has [ended](Lease::ended) for certain. If a renewal succeeds, the lease never
/// expired, and stops counting as lost.
#[derive(Debug)]
#[must_use = "dropping a lease revokes it: bind it, as in `let lease = ..`"]
pub struct Lease {
    id: LeaseId,
    client: Client,
    status: LeaseStatus,
    is_revoked: bool,
}

impl Lease {
    /// The lease's id, with which keys are attached to it.
    pub fn id(&self) -> LeaseId {
        self.id
    }

    /// Whether the lease has ended, or may have.
    pub fn is_lost(&self) -> bool {
        self.status.is_lost()
    }

    /// How much longer the lease lasts at least, unless it is revoked.
    pub fn remaining(&self) -> Duration {
        self.status.remaining()
    }

    /// Waits until the lease has ended, or may have. A revocation by another client is noticed at
    /// the next renewal. To notice it at once, watch a key of the lease, as locks do.
    ///
    /// This is cancel-safe, and returns in time even while the client's runtime is blocked.
    pub async fn lost(&self) {
        self.status.lost().await;
    }

    /// Waits until the cluster reports that the lease has ended, or the client is closed. During an
    /// outage, this keeps waiting. This is cancel-safe.
    pub async fn ended(&self) {
        self.status.ended().await;
    }

    /// Revokes the lease, which deletes its keys. After an error, or if the future is dropped, the
    /// client keeps trying in the background.
    pub async fn revoke(mut self) -> Result<(), CallError> {
        self.client.revoke(self.id).await?;
        self.is_revoked = true;
        Ok(())
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if !self.is_revoked {
            self.client.background().leases().remove(self.id);
            self.client.clean_up(Operation::Revoke { lease: self.id });
        }
    }
}

impl Client {
    /// Grants a lease with this time to live, but at least a second, and renews it in the
    /// background. If the future is dropped, a lease without keys may remain until it expires.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use std::time::Duration;
    ///
    /// // The key exists for as long as this program runs.
    /// let lease = client.lease(Duration::from_secs(10)).await?;
    /// client.put_leased("service/7", "10.0.0.7:80", lease.id()).await?;
    /// lease.lost().await;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, CallError> {
        self.renewed_lease(ttl, LossPolicy::KeepRenewing).await
    }

    /// Grants a lease and renews it in the background, with this policy for a possible expiry.
    pub(crate) async fn renewed_lease(&self, ttl: Duration, policy: LossPolicy) -> Result<Lease, CallError> {
        let (sent_at, ttl) = (Instant::now(), ttl.clamp(MIN_TTL, FOREVER));
        let id = self.grant(ttl).await?;
        let (status, is_tracked) = self.background().leases().track(id, ttl, sent_at, policy);
        // If the client is closing, the handle is dropped here, which revokes the lease.
        let lease = Lease { id, client: self.clone(), status, is_revoked: false };
        if is_tracked { Ok(lease) } else { Err(Failure::Closed.into()) }
    }

    /// Grants a lease that isn't renewed in the background. It expires after its time to live,
    /// unless [`Client::renew`] is called in time. Any time to live is granted as it is, even zero.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use std::time::Duration;
    ///
    /// // The job is done within a minute, or another worker may take it.
    /// let lease = client.grant(Duration::from_secs(60)).await?;
    /// client.put_leased("jobs/7", "taken", lease).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn grant(&self, ttl: Duration) -> Result<LeaseId, CallError> {
        // The top bit is clear, so that the id is positive in etcd's API, where ids are signed. Bit
        // 60 is set, because wait queues recognize a generated id by its length.
        let lease = LeaseId(NonZeroU64::new(host::random::<u64>() >> 1 | 1 << 60).unwrap_or(NonZeroU64::MIN));
        self.grant_as(lease, ttl).await.map(|()| lease)
    }

    /// Grants a lease with this id, which must not be in use.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    /// use synod_client::LeaseId;
    ///
    /// client.grant_as(LeaseId(7.try_into()?), Duration::from_secs(60)).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn grant_as(&self, lease: LeaseId, ttl: Duration) -> Result<(), CallError> {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        self.driver().write(Operation::Grant { lease, ttl_ms }).await.map(|_| ())
    }

    /// Sets a key and attaches it to a lease, so that the key is deleted when the lease ends. A
    /// later put without a lease detaches it.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// let lease = client.lease(std::time::Duration::from_secs(10)).await?;
    /// client.put_leased("service/7", "10.0.0.7:80", lease.id()).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn put_leased(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        lease: LeaseId,
    ) -> Result<At<Revision>, CallError> {
        let put = Action::Put { key: key.into(), value: value.into(), lease: Some(lease) };
        let At { value: committed, slot } = self.txn(Txn::new().then(put)).await?;
        Ok(At { value: committed.revision.ok_or(CallError::Unknown)?, slot })
    }

    /// Renews leases. Returns those of them that have ended.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// let lease = client.grant(std::time::Duration::from_secs(60)).await?;
    /// assert!(client.renew(&[lease]).await?.is_empty(), "it hasn't ended");
    /// # Ok(())
    /// # }
    /// ```
    pub async fn renew(&self, leases: &[LeaseId]) -> Result<Vec<LeaseId>, CallError> {
        renew_leases(self.driver(), leases).await
    }

    /// Lists all leases that haven't ended, in the order of their ids. A user needs permission to
    /// read all keys that are attached to leases.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// for granted in client.leases().await? {
    ///    println!("{}: {} keys", granted.lease, granted.keys);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn leases(&self) -> Result<Vec<LeaseInfo>, CallError> {
        self.read_leases(Consistency::Linearizable).await
    }

    /// Like [`Client::leases`], perhaps without a quorum.
    ///
    /// ```no_run
    /// # use synod_client::{CallError, Client, Consistency};
    /// # async fn example(client: Client) -> Result<(), CallError> {
    /// let known = client.read_leases(Consistency::Stale).await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(hidden)]
    pub async fn read_leases(&self, consistency: Consistency) -> Result<Vec<LeaseInfo>, CallError> {
        let mut all: Vec<LeaseInfo> = Vec::new();
        loop {
            let Some(first) = all.last().map_or(Some(0), |last| last.lease.0.get().checked_add(1)) else {
                return Ok(all);
            };
            let query = RangeQuery {
                consistency,
                ..RangeQuery::leases(KeyRange { first: lease_key(first), end: None })
            };
            let Response::Leases(page) = self.driver().query(query).await? else {
                return Err(Failure::Closed.into());
            };
            if page.is_empty() {
                return Ok(all);
            }
            all.extend(page);
        }
    }

    /// Looks up one lease. Returns `None` if it has ended.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// let lease = client.grant(std::time::Duration::from_secs(60)).await?;
    /// assert!(client.granted(lease).await?.is_some());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn granted(&self, lease: LeaseId) -> Result<Option<LeaseInfo>, CallError> {
        Ok(self.driver().query_leases(KeyRange::one(lease_key(lease.0.get()))).await?.first().copied())
    }

    /// Revokes a lease, which deletes its keys. Returns whether the lease still existed.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// let lease = client.grant(std::time::Duration::from_secs(60)).await?;
    /// client.revoke(lease).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn revoke(&self, lease: LeaseId) -> Result<bool, CallError> {
        let existed = match self.driver().write(Operation::Revoke { lease }).await {
            Ok(_) => true,
            Err(CallError::Failed(Failure::Refused(Refusal::NoLease))) => false,
            Err(error) => return Err(error),
        };
        self.background().leases().remove(lease);
        Ok(existed)
    }
}
