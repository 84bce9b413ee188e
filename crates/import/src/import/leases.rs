//! Maintains etcd's leases in Synod during a live migration (an import). For each imported lease,
//! the import grants a *copy* with the same ID in Synod. It keeps the copy alive for as long as the
//! original exists.
//!
//! A lease holder that has switched to Synod renews only the copy. Such a copy is called *held*.
//! After each renewal, the holder relies on the copy for a whole TTL, whatever happens in etcd
//! (rule D24: a lease expires only if it wasn't renewed for its whole TTL). The import therefore
//! forwards these renewals to etcd. And if the original expires, the import ends the copy only if
//! the copy isn't held.
//!
//! To see which copies are held, the import must tell a holder's renewals from its own. It
//! therefore renews the copies with a special command, `Prolong`. The reply shows whether a client
//! has renewed the lease since the previous `Prolong`.
//!
//! The cluster rejects `Prolong` if its cluster version is too old, or if the import has no
//! permission for administrative commands. The import then uses ordinary renewals. It infers a
//! client's renewal from a drop in the lease's *idle time*, which is the time since the last
//! renewal. In this mode, the import doesn't end a copy whose original has expired, but lets the
//! copy expire in Synod.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::join_all;
use futures::{StreamExt, TryStreamExt, stream};
use synod_client::{CallError, Client, Failure, LeaseId, Refusal, Slot};
use synod_console::println;
use synod_protocol::command::{AdminCommand, FollowStep, prolonged_at};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::source::{self, Life};
use crate::etcd_client::EtcdClient;

/// The pause between two rounds of lease maintenance. etcd's shortest lease lasts 2 seconds.
const ROUND_PAUSE: Duration = Duration::from_millis(250);
/// The timeout of `survey`, which runs one round of requests to etcd.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of concurrent requests to either store.
const MAX_CALLS: usize = 64;
/// The TTL for the copy of a lease that has already ended in etcd. Such a copy only has to last
/// until the import receives the deletes of its keys.
pub(super) const ENDED_TTL: Duration = Duration::from_secs(60);

/// The last known state of a lease in etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// The lease exists, and won't expire before this moment.
    Lives(Instant),
    /// The lease ended while it still had time left, so it must have been revoked. This state is
    /// also used for a lease that had already ended when it was copied.
    Revoked,
    /// The lease has ended, possibly by expiry.
    Expired,
}

/// The import's record of one lease that it has copied to Synod.
#[derive(Debug)]
struct LeaseCopy {
    ttl: Duration,
    fate: Fate,
    /// When etcd last reported the lease's state.
    queried_at: Instant,
    /// When the import last renewed or prolonged the copy.
    renewed_at: Instant,
    /// The slot that Synod recorded for the import's last `Prolong` of this copy. Synod stores the
    /// slot of each lease's last renewal. So if the stored slot differs from this mark, a client
    /// has renewed the copy since then.
    mark: Option<Slot>,
    /// Used only without `Prolong`: the copy's idle time as Synod reported it in the last round.
    /// `None` if the import renewed the copy in that round.
    idle_ms: Option<u64>,
    /// When the import last noticed that a client had renewed the copy.
    client_renewed_at: Option<Instant>,
    /// Whether a client's renewal has yet to be forwarded to etcd.
    needs_forwarding: bool,
    /// When the import last prolonged the copy, or checked whether it needs a renewal.
    tended_at: Instant,
    /// Whether the import was delayed for so long that the copy may have expired in Synod.
    may_have_lapsed: bool,
    /// Whether etcd has granted the same lease ID again, with a different TTL.
    is_outdated: bool,
    /// Whether the copy has ended in Synod.
    is_gone: bool,
}

impl LeaseCopy {
    fn new(life: Option<Life>) -> LeaseCopy {
        LeaseCopy {
            ttl: life.map_or(ENDED_TTL, |life| life.ttl),
            fate: life.map_or(Fate::Revoked, |life| Fate::Lives(life.until)),
            queried_at: Instant::now(),
            renewed_at: Instant::now(),
            mark: None,
            idle_ms: None,
            client_renewed_at: None,
            needs_forwarding: false,
            tended_at: Instant::now(),
            may_have_lapsed: false,
            is_outdated: false,
            is_gone: false,
        }
    }

    /// A tenth of the TTL, but at least one round. The copy is prolonged at this interval. If the
    /// original will expire soon, etcd is polled about it at most this often.
    fn period(&self) -> Duration {
        ROUND_PAUSE.max(self.ttl / 10)
    }

    /// Whether a client has renewed the copy within the last TTL, as far as the import knows.
    fn is_held(&self) -> bool {
        self.client_renewed_at.is_some_and(|at| at.elapsed() < self.ttl)
    }

    fn on_client_renewal(&mut self) {
        self.client_renewed_at = Some(Instant::now());
        self.needs_forwarding = true;
    }

    /// Whether the import should keep renewing the copy.
    ///
    /// The import may be unable to reach etcd, and then never learns that the original has ended.
    /// If a client has ever renewed the copy, the import therefore stops shortly after the expiry
    /// time that etcd last reported. Otherwise the client's locks would stay alive forever, even
    /// after the client has died.
    fn should_keep_alive(&self) -> bool {
        !self.is_gone
            && (self.client_renewed_at.is_none()
                || !matches!(self.fate, Fate::Lives(until) if until.elapsed() > self.period()))
    }

    fn on_tended(&mut self) {
        self.may_have_lapsed |= self.client_renewed_at.is_none() && self.tended_at.elapsed() > self.ttl / 2;
        self.tended_at = Instant::now();
    }

    /// Updates the lease's state from etcd's reply. `life` is `None` if the lease has ended.
    fn on_life(&mut self, life: Option<Life>) {
        self.queried_at = Instant::now();
        self.is_outdated = life.is_some_and(|life| life.ttl != self.ttl);
        self.fate = match (life, self.fate) {
            (Some(life), Fate::Lives(until)) => Fate::Lives(until.max(life.until)),
            (Some(life), _) => Fate::Lives(life.until),
            (None, Fate::Lives(until)) if self.queried_at < until => Fate::Revoked,
            (None, Fate::Lives(_)) => Fate::Expired,
            (None, ended) => ended,
        };
    }
}

/// All leases that the import has copied to Synod.
#[derive(Debug)]
pub(super) struct LeaseCopies {
    client: Client,
    /// Whether the cluster accepts the import's administrative commands, including `Prolong`.
    can_prolong: bool,
    /// Whether the whole store is imported. If so, all leases are copied, and not only the leases
    /// of the copied keys.
    is_whole_store: bool,
    /// The leases that Synod had before the import. The import never ends them, even if etcd has a
    /// lease with the same ID. Empty for a resumed import, which treats all leases as its own.
    foreign: BTreeSet<LeaseId>,
    /// The mutex stays locked while a command that contains a `mark` is in flight, so that the mark
    /// can't change meanwhile. Those commands are `Prolong`, and a `Follow` that ends a lease
    /// unless it was renewed.
    copies: Mutex<BTreeMap<LeaseId, LeaseCopy>>,
    /// Whether the warning that etcd denies forwarded renewals has been printed.
    has_failed_to_forward: AtomicBool,
}

/// Runs `call` for each item, with limited concurrency. Returns the results in the order of the
/// items.
pub(super) async fn for_each<I, T, F: Future<Output = Result<T>>>(
    items: Vec<I>,
    call: impl FnMut(I) -> F,
) -> Result<Vec<T>> {
    stream::iter(items).map(call).buffered(MAX_CALLS).try_collect().await
}

impl LeaseCopies {
    pub(super) fn new(
        client: Client,
        can_prolong: bool,
        is_whole_store: bool,
        foreign: BTreeSet<LeaseId>,
    ) -> LeaseCopies {
        let has_failed_to_forward = AtomicBool::new(false);
        LeaseCopies {
            client,
            can_prolong,
            is_whole_store,
            foreign,
            copies: Mutex::default(),
            has_failed_to_forward,
        }
    }

    async fn select(&self, is_wanted: impl Fn(LeaseId, &LeaseCopy) -> bool) -> Vec<LeaseId> {
        self.copies
            .lock()
            .await
            .iter()
            .filter(|(id, copy)| is_wanted(**id, copy))
            .map(|(id, _)| *id)
            .collect()
    }

    async fn update(&self, lease: LeaseId, change: impl FnOnce(&mut LeaseCopy)) {
        self.copies.lock().await.get_mut(&lease).map(change);
    }

    /// Starts maintaining a copy that already exists in Synod.
    pub(super) async fn insert(&self, lease: LeaseId, life: Option<Life>) {
        let mut copies = self.copies.lock().await;
        if copies.get(&lease).is_none_or(|known| known.is_gone) {
            let may_have_lapsed = copies.get(&lease).is_some_and(|known| known.may_have_lapsed);
            copies.insert(lease, LeaseCopy { may_have_lapsed, ..LeaseCopy::new(life) });
        }
    }

    /// Stops maintaining a copy. If the copy still exists in Synod, it lives for as long as its
    /// holder renews it.
    pub(super) async fn release(&self, lease: LeaseId) {
        self.copies.lock().await.remove(&lease);
    }

    /// Whether the import may end this lease with all its keys.
    pub(super) fn is_own(&self, lease: LeaseId) -> bool {
        !self.foreign.contains(&lease)
    }

    /// Fetches the state in etcd of each lease in `leases` that already has a copy.
    pub(super) async fn refresh_known(&self, source: &EtcdClient, leases: &BTreeSet<LeaseId>) -> Result<()> {
        let copies = self.copies.lock().await;
        let known = Vec::from_iter(leases.iter().copied().filter(|id| copies.contains_key(id)));
        drop(copies);
        for_each(known, |lease| self.refresh(source, lease)).await.map(drop)
    }

    pub(super) async fn is_outdated(&self, lease: LeaseId) -> bool {
        self.is_own(lease) && self.copies.lock().await.get(&lease).is_some_and(|copy| copy.is_outdated)
    }

    /// Whether the import may end this lease, and the lease exists in Synod without any keys. Synod
    /// is asked for the number of keys, because a client may have attached some.
    async fn is_unused(&self, lease: LeaseId) -> Result<bool> {
        Ok(self.is_own(lease) && self.client.granted(lease).await?.is_some_and(|info| info.keys == 0))
    }

    /// Stops maintaining a copy, and revokes it unless it is `foreign` or a client has attached
    /// keys to it. Call this only if no key that was copied from etcd is still attached to the
    /// copy.
    pub(super) async fn revoke(&self, lease: LeaseId) -> Result<()> {
        if self.is_unused(lease).await? {
            self.client.revoke(lease).await?;
        }
        self.release(lease).await;
        Ok(())
    }

    /// Fails if a copy has expired in Synod, and lost its keys, while the import was delayed.
    /// `key_count` returns the number of keys that a lease should have.
    pub(super) async fn check_lapsed(&self, key_count: impl Fn(LeaseId) -> usize) -> Result<()> {
        let key_count = &key_count;
        let check = |lease| async move {
            let found = self.client.granted(lease).await?;
            ensure!(
                found.map_or(0, |info| info.keys) >= key_count(lease) as u64,
                "lease {lease} expired at Synod while the import was delayed, so its keys are missing \
                 there. DON'T MOVE THE CLIENTS\nhint: import into a new cluster, or run the import again \
                 with --resume --without-revisions, which copies the keys but doesn't preserve their revisions"
            );
            if found.is_some() {
                self.update(lease, |copy| copy.may_have_lapsed = false).await
            } else {
                self.release(lease).await
            }
            Ok(())
        };
        for_each(self.select(|_, copy| copy.may_have_lapsed).await, check).await.map(drop)
    }

    /// Grants a copy in Synod for each of `leases` that has none, with the same ID and TTL as in
    /// etcd.
    pub(super) async fn ensure(
        &self,
        source: &EtcdClient,
        leases: impl IntoIterator<Item = LeaseId>,
    ) -> Result<()> {
        let copies = self.copies.lock().await;
        let missing =
            Vec::from_iter(leases.into_iter().filter(|id| copies.get(id).is_none_or(|it| it.is_gone)));
        drop(copies);
        for_each(missing, |lease| self.grant(source, lease, true)).await.map(drop)
    }

    async fn grant(&self, source: &EtcdClient, lease: LeaseId, even_if_ended: bool) -> Result<()> {
        let life = source::life(source, lease).await?;
        if life.is_none() && !even_if_ended {
            return Ok(());
        }

        match self.client.grant_as(lease, life.map_or(ENDED_TTL, |life| life.ttl)).await {
            // The copy may already exist because of an earlier import.
            Ok(()) | Err(CallError::Failed(Failure::Refused(Refusal::LeaseExists))) => {}
            Err(error) => return Err(error.into()),
        }

        // A lease with the same ID and TTL is taken for the copy that an import of another prefix
        // has made. With another TTL, it is unrelated, and must not decide when etcd's keys end.
        if !self.is_own(lease)
            && let Some((life, found)) = life.zip(self.client.granted(lease).await?)
        {
            ensure!(
                Duration::from_millis(found.ttl_ms) == life.ttl,
                "the import has stopped, because etcd and Synod have different leases with the ID {lease}\n\
                 hint: end that lease in Synod with `synod lease revoke`, or import into a new cluster"
            );
        }
        self.insert(lease, life).await;
        Ok(())
    }

    /// Returns the state of a lease in etcd, after etcd has deleted all of its keys. Queries etcd
    /// if the lease may have expired by now, or if `needs_certainty` is true. Otherwise returns the
    /// last known state.
    pub(super) async fn fate(
        &self,
        source: &EtcdClient,
        lease: LeaseId,
        needs_certainty: bool,
    ) -> Result<Fate> {
        let known = async || self.copies.lock().await.get(&lease).map_or(Fate::Revoked, |copy| copy.fate);
        let may_have_expired = |fate| matches!(fate, Fate::Lives(until) if until <= Instant::now());
        if needs_certainty || may_have_expired(known().await) {
            self.refresh(source, lease).await?;
        }
        if may_have_expired(known().await) {
            // etcd has deleted the lease's keys, yet reports that the lease exists with no time
            // left. The deletes came from the etcd member that the import watches, but this reply
            // comes from etcd's leader. The leader may not have applied the expiry yet, so query
            // again after a pause.
            sleep(ROUND_PAUSE).await;
            self.refresh(source, lease).await?;
        }
        Ok(known().await)
    }

    async fn refresh(&self, source: &EtcdClient, lease: LeaseId) -> Result<()> {
        let life = source::life(source, lease).await?;
        self.update(lease, |copy| copy.on_life(life)).await;
        Ok(())
    }

    /// Whether a client has renewed the copy within the last TTL, as far as the import knows.
    pub(super) async fn is_held(&self, lease: LeaseId) -> bool {
        self.copies.lock().await.get(&lease).is_some_and(LeaseCopy::is_held)
    }

    /// Sends a `Follow` command, and returns the number of steps that took effect.
    ///
    /// A step with `unless_renewed_since` ends a lease only if the lease hasn't been renewed since
    /// the given slot. This function sets that slot to the copy's `mark`. If the copy is held, it
    /// must not end. The slot is then set to 0, which precedes every renewal, so Synod rejects the
    /// step.
    pub(super) async fn follow(&self, mut command: AdminCommand) -> Result<u64, CallError> {
        let mut copies = None;
        if let AdminCommand::Follow { steps, .. } = &mut command {
            for step in steps {
                let FollowStep::End { lease, unless_renewed_since: Some(mark) } = step else { continue };
                if copies.is_none() {
                    self.prolong().await;
                    copies = Some(self.copies.lock().await);
                }
                let copy = copies.as_ref().and_then(|copies| copies.get(lease));
                *mark = copy.filter(|copy| !copy.is_held()).and_then(|copy| copy.mark).unwrap_or(Slot::ZERO);
            }
        }
        Ok(self.client.administer_for_number(&command).await?.value)
    }

    /// Ends the copies that have no keys and whose originals are gone. An original is gone if it
    /// has ended in etcd, or if etcd has granted its ID again with a different TTL. If the original
    /// has expired, and the copy is held or `Prolong` is unavailable, the copy is only released.
    pub(super) async fn end_unused(&self, has_keys: impl Fn(LeaseId) -> bool) -> Result<()> {
        let revoked =
            self.select(|id, copy| (copy.fate == Fate::Revoked || copy.is_outdated) && !has_keys(id)).await;
        let expired = self.select(|id, copy| copy.fate == Fate::Expired && !has_keys(id)).await;
        for_each(revoked, |lease| self.revoke(lease)).await?;

        for lease in expired {
            if self.can_prolong && self.is_unused(lease).await? {
                let steps = vec![FollowStep::End { lease, unless_renewed_since: Some(Slot::ZERO) }];
                // If this fails, the copy expires in Synod by itself.
                let _ = self.follow(AdminCommand::Follow { after: None, steps }).await;
            }
            self.release(lease).await;
        }
        Ok(())
    }

    /// Runs forever, keeping the copies alive and polling the state of their originals in etcd. A
    /// failed round is ignored, because the next round may still renew the copies before they
    /// expire.
    pub(super) async fn keep(&self, source: EtcdClient) -> Infallible {
        let at_synod = async {
            loop {
                self.tend().await;
                sleep(ROUND_PAUSE).await;
            }
        };
        let at_etcd = async {
            loop {
                if !matches!(timeout(SURVEY_TIMEOUT, self.survey(&source)).await, Ok(Ok(()))) {
                    let _tried = timeout(SURVEY_TIMEOUT, source.log_in()).await;
                }
                sleep(ROUND_PAUSE).await;
            }
        };
        let (never, _): (Infallible, Infallible) = tokio::join!(at_synod, at_etcd);
        never
    }

    /// Runs one round of requests to Synod, which keeps the copies alive.
    pub(super) async fn tend(&self) {
        if self.can_prolong { self.prolong().await } else { self.renew_idle().await }
    }

    /// Prolongs the copies that are due, and records which of them a client has renewed.
    async fn prolong(&self) {
        let mut copies = self.copies.lock().await;
        let is_due = |copy: &LeaseCopy| {
            copy.should_keep_alive() && (copy.mark.is_none() || copy.renewed_at.elapsed() >= copy.period())
        };
        let due = copies.iter().filter(|(_, copy)| is_due(copy));
        let due = Vec::from_iter(due.map(|(id, copy)| (*id, copy.mark.unwrap_or(Slot::ZERO))));

        // The reply to `Prolong` is a `u64` with one bit per lease, so a command carries at most 64
        // leases.
        let commands =
            Vec::from_iter(due.chunks(u64::BITS as usize).map(|some| AdminCommand::Prolong(some.into())));

        let sent_at = Instant::now();
        let replies =
            join_all(commands.iter().map(|command| self.client.administer_for_number(command))).await;

        for (some, reply) in due.chunks(u64::BITS as usize).zip(replies) {
            // If a reply is lost, the copy keeps its old mark. The next `Prolong` may then mistake
            // this one for a client's renewal. That is harmless: the copy only seems held for a
            // while.
            let Ok(reply) = reply else { continue };
            for (bit, (lease, _)) in some.iter().enumerate() {
                let Some(copy) = copies.get_mut(lease) else { continue };
                copy.on_tended();
                if copy.mark.replace(prolonged_at(reply.slot)).is_some() && reply.value >> bit & 1 == 1 {
                    copy.on_client_renewal();
                }
                copy.renewed_at = sent_at;
            }
        }
    }

    /// Keeps the copies alive without `Prolong`, by renewing those that have been idle for two
    /// fifths of their TTL. A holder usually renews after a third of the TTL, which is sooner. So
    /// the import normally renews only the copies that aren't held.
    async fn renew_idle(&self) {
        let listed = match self.client.leases().await {
            Err(error) if error.is_retryable() => return,
            listed => listed.unwrap_or_default(),
        };
        let idle_ms = BTreeMap::from_iter(listed.iter().map(|info| (info.lease, info.idle_ms)));

        let mut due = Vec::new();
        for (lease, copy) in self.copies.lock().await.iter_mut() {
            copy.on_tended();
            let before = std::mem::replace(&mut copy.idle_ms, idle_ms.get(lease).copied());
            if before.zip(copy.idle_ms).is_some_and(|(before, now)| now < before) {
                copy.on_client_renewal();
            }

            let idle = copy.idle_ms.map_or(copy.renewed_at.elapsed(), Duration::from_millis);
            if copy.should_keep_alive() && idle >= copy.ttl * 2 / 5 {
                copy.idle_ms = None;
                copy.renewed_at = Instant::now();
                due.push(*lease);
            }
        }

        // If a renewal fails, its copy becomes due again in a later round.
        let _ = self.client.renew(&due).await;
    }

    /// Renews the copy of every lease that still exists in etcd, so that its holder has a whole TTL
    /// to switch to Synod.
    pub(super) async fn renew_all(&self) {
        let _tried =
            self.client.renew(&self.select(|_, copy| matches!(copy.fate, Fate::Lives(_))).await).await;
    }

    /// Runs one round of requests to etcd. Forwards clients' renewals, refreshes the leases that
    /// may have ended or will end soon, and copies new leases.
    pub(super) async fn survey(&self, source: &EtcdClient) -> Result<()> {
        let held = self.select(|_, copy| copy.needs_forwarding).await;
        for_each(held, |lease| self.forward(source, lease)).await?;

        let listed = match source::leases(source).await {
            Err(error) if is_denied(&error) => None,
            listed => Some(listed?),
        };
        let needs_refresh = |id, copy: &LeaseCopy| {
            let is_listed = listed.as_ref().map(|all| all.contains(&id));
            let Fate::Lives(until) = copy.fate else { return is_listed == Some(true) };
            let ends_soon =
                until < Instant::now() + copy.ttl / 2 && copy.queried_at.elapsed() >= copy.period();
            ends_soon || is_listed == Some(false)
        };
        for_each(self.select(needs_refresh).await, |lease| self.refresh(source, lease)).await?;

        let mut new = listed.filter(|_| self.is_whole_store).unwrap_or_default();
        self.copies.lock().await.keys().for_each(|known| _ = new.remove(known));
        for_each(Vec::from_iter(new), |lease| self.grant(source, lease, false)).await.map(drop)
    }

    /// Forwards a client's renewal of a copy to the original lease in etcd.
    async fn forward(&self, source: &EtcdClient, lease: LeaseId) -> Result<()> {
        self.update(lease, |copy| copy.needs_forwarding = false).await;

        // The reply to `Prolong` doesn't distinguish a copy that a client has renewed from a copy
        // that has ended. So check that the copy still exists.
        if self.client.granted(lease).await?.is_none() {
            self.on_gone(lease).await;
            return Ok(());
        }

        match source::renew(source, lease).await {
            Ok(life) => self.update(lease, |copy| copy.on_life(life)).await,
            Err(error) if is_denied(&error) => {
                if !self.has_failed_to_forward.swap(true, Ordering::Relaxed) {
                    println!(
                        "WARNING: etcd doesn't allow this user to renew lease {lease}, whose holder has \
                         moved to Synod. The lease will expire at etcd, and etcd's clients can then take \
                         its locks"
                    );
                }
            }
            Err(error) => {
                self.update(lease, |copy| copy.needs_forwarding = true).await;
                return Err(error);
            }
        }
        Ok(())
    }

    /// Records that the copy has ended in Synod.
    pub(super) async fn on_gone(&self, lease: LeaseId) {
        self.update(lease, |copy| copy.is_gone = true).await;
    }
}

fn is_denied(error: &anyhow::Error) -> bool {
    matches!(source::status(error), Some((tonic::Code::PermissionDenied, _)))
}
