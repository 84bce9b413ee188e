//! Synod's copies of etcd's leases. A copy lives while etcd's lease does.
//!
//! A holder that has moved renews only the copy. Then it counts on the copy for a whole time to
//! live, whatever happens at etcd (D24). So such renewals are forwarded, and an expiry at etcd ends
//! the copy only if nobody has renewed it. The import's own renewals must not hide the holder's:
//! it *prolongs* the copies, which reports the renewals of others. Without that command it can
//! only guess them from the time since the last one, and so leaves every expiry to Synod.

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

/// The pause between two rounds. etcd's shortest lease lasts 2 seconds.
const ROUND: Duration = Duration::from_millis(250);
/// How long a round at etcd may take, before it begins anew.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(60);
/// Calls in flight to either store.
const MAX_CALLS: usize = 64;
/// The time to live of a copy whose lease has ended already: its keys are about to be deleted.
pub(super) const ENDED_TTL: Duration = Duration::from_secs(60);

/// What is known of a lease at etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// It doesn't expire before this moment.
    Lives(Instant),
    /// It has ended before it could expire, or before it was copied.
    Revoked,
    /// It has ended, and may have expired.
    Expired,
}

#[derive(Debug)]
struct LeaseCopy {
    ttl: Duration,
    fate: Fate,
    /// When etcd last told its fate.
    asked_at: Instant,
    /// When the import last renewed or prolonged it.
    renewed_at: Instant,
    /// Its last prolongation.
    mark: Option<Slot>,
    /// Without prolongations: its time since a renewal in the last round, unless the import renewed
    /// it then.
    idle_ms: Option<u64>,
    /// When somebody else was last seen to have renewed it.
    held_at: Option<Instant>,
    needs_forwarding: bool,
    /// When the import last saw to it.
    tended_at: Instant,
    /// Whether the import was away for so long that it may have expired at Synod.
    may_have_lapsed: bool,
    /// Whether etcd has granted its id anew, with another time to live.
    is_outdated: bool,
    /// Whether it has ended at Synod.
    is_gone: bool,
}

impl LeaseCopy {
    fn new(life: Option<Life>) -> LeaseCopy {
        LeaseCopy {
            ttl: life.map_or(ENDED_TTL, |life| life.ttl),
            fate: life.map_or(Fate::Revoked, |life| Fate::Lives(life.until)),
            asked_at: Instant::now(),
            renewed_at: Instant::now(),
            mark: None,
            idle_ms: None,
            held_at: None,
            needs_forwarding: false,
            tended_at: Instant::now(),
            may_have_lapsed: false,
            is_outdated: false,
            is_gone: false,
        }
    }

    /// How often it is prolonged, and how often etcd is asked at most.
    fn period(&self) -> Duration {
        ROUND.max(self.ttl / 10)
    }

    fn is_held(&self) -> bool {
        self.held_at.is_some_and(|at| at.elapsed() < self.ttl)
    }

    fn on_held(&mut self) {
        self.held_at = Some(Instant::now());
        self.needs_forwarding = true;
    }

    /// Whether the import keeps it alive. Once its holder has moved, only etcd's word does that, so
    /// that a stopped etcd keeps no lock for ever.
    fn is_kept(&self) -> bool {
        !self.is_gone
            && (self.held_at.is_none()
                || !matches!(self.fate, Fate::Lives(until) if until.elapsed() > self.period()))
    }

    fn on_tended(&mut self) {
        self.may_have_lapsed |= self.held_at.is_none() && self.tended_at.elapsed() > self.ttl / 2;
        self.tended_at = Instant::now();
    }

    fn on_life(&mut self, life: Option<Life>) {
        self.asked_at = Instant::now();
        self.is_outdated = life.is_some_and(|life| life.ttl != self.ttl);
        self.fate = match (life, self.fate) {
            (Some(life), Fate::Lives(until)) => Fate::Lives(until.max(life.until)),
            (Some(life), _) => Fate::Lives(life.until),
            (None, Fate::Lives(until)) if self.asked_at < until => Fate::Revoked,
            (None, Fate::Lives(_)) => Fate::Expired,
            (None, ended) => ended,
        };
    }
}

#[derive(Debug)]
pub(super) struct LeaseCopies {
    client: Client,
    /// Whether the cluster takes the import's administrative commands.
    can_prolong: bool,
    /// Whether all leases are copied, and not only those of the copied keys.
    is_whole: bool,
    /// The leases that Synod had before. If etcd has one of their ids, the import never ends it.
    foreign: BTreeSet<LeaseId>,
    /// Locked while a call that changes or uses marks is in flight.
    copies: Mutex<BTreeMap<LeaseId, LeaseCopy>>,
    has_failed_to_forward: AtomicBool,
}

/// Runs `call` for each item, some at a time.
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
        is_whole: bool,
        foreign: BTreeSet<LeaseId>,
    ) -> LeaseCopies {
        let has_failed_to_forward = AtomicBool::new(false);
        LeaseCopies {
            client,
            can_prolong,
            is_whole,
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

    /// Takes over a copy that exists.
    pub(super) async fn insert(&self, lease: LeaseId, life: Option<Life>) {
        let mut copies = self.copies.lock().await;
        if copies.get(&lease).is_none_or(|known| known.is_gone) {
            let may_have_lapsed = copies.get(&lease).is_some_and(|known| known.may_have_lapsed);
            copies.insert(lease, LeaseCopy { may_have_lapsed, ..LeaseCopy::new(life) });
        }
    }

    /// Leaves a copy to Synod, if it hasn't ended: it lives for as long as its holder renews it.
    pub(super) async fn release(&self, lease: LeaseId) {
        self.copies.lock().await.remove(&lease);
    }

    /// Whether the import may end this lease with all its keys.
    pub(super) fn is_own(&self, lease: LeaseId) -> bool {
        !self.foreign.contains(&lease)
    }

    /// Asks etcd for those of these leases that have a copy.
    pub(super) async fn refresh_known(&self, source: &EtcdClient, leases: &BTreeSet<LeaseId>) -> Result<()> {
        let copies = self.copies.lock().await;
        let known = Vec::from_iter(leases.iter().copied().filter(|id| copies.contains_key(id)));
        drop(copies);
        for_each(known, |lease| self.refresh(source, lease)).await.map(drop)
    }

    pub(super) async fn is_outdated(&self, lease: LeaseId) -> bool {
        self.is_own(lease) && self.copies.lock().await.get(&lease).is_some_and(|copy| copy.is_outdated)
    }

    /// Whether the import may end this lease, to which it has attached no key: a client may have.
    async fn is_unused(&self, lease: LeaseId) -> Result<bool> {
        Ok(self.is_own(lease) && self.client.granted(lease).await?.is_some_and(|info| info.keys == 0))
    }

    /// Ends a copy that has none of etcd's keys. One with a client's is left to its holder.
    pub(super) async fn revoke(&self, lease: LeaseId) -> Result<()> {
        if self.is_unused(lease).await? {
            self.client.revoke(lease).await?;
        }
        self.release(lease).await;
        Ok(())
    }

    /// Fails if a copy has expired with its keys while the import was held up.
    pub(super) async fn check_lapsed(&self, key_count: impl Fn(LeaseId) -> usize) -> Result<()> {
        let key_count = &key_count;
        let check = |lease| async move {
            let found = self.client.granted(lease).await?;
            ensure!(
                found.map_or(0, |info| info.keys) >= key_count(lease) as u64,
                "lease {lease} has expired at Synod while the import was held up, and its keys are missing there: DON'T MOVE THE \
                 CLIENTS. Import into a new cluster; or run this again with --resume, which copies the keys but gives up the revisions"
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

    /// Grants the copies that are missing, with the ids and times to live that they have in etcd.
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
            // The copy may remain from an earlier import.
            Ok(()) | Err(CallError::Failed(Failure::Refused(Refusal::LeaseExists))) => {}
            Err(error) => return Err(error.into()),
        }
        if !self.is_own(lease) {
            println!(
                "WARNING: Synod had a lease {lease} already. It gets etcd's keys too, and the import never ends it"
            );
        }
        self.insert(lease, life).await;
        Ok(())
    }

    /// What has become of a lease whose keys etcd has all deleted. While it can't have expired,
    /// etcd is asked only if the caller `needs_certainty`.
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
            // etcd's leader answers, and may apply the expiry later than the watched member did.
            sleep(ROUND).await;
            self.refresh(source, lease).await?;
        }
        Ok(known().await)
    }

    async fn refresh(&self, source: &EtcdClient, lease: LeaseId) -> Result<()> {
        let life = source::life(source, lease).await?;
        self.update(lease, |copy| copy.on_life(life)).await;
        Ok(())
    }

    /// Whether somebody has renewed the copy within its time to live, as far as the import knows.
    pub(super) async fn is_held(&self, lease: LeaseId) -> bool {
        self.copies.lock().await.get(&lease).is_some_and(LeaseCopy::is_held)
    }

    /// Sends steps of which some may end leases. Those with a mark get the current one.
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

    /// Ends the copies whose leases have ended without keys.
    pub(super) async fn end_unused(&self, has_keys: impl Fn(LeaseId) -> bool) -> Result<()> {
        let revoked =
            self.select(|id, copy| (copy.fate == Fate::Revoked || copy.is_outdated) && !has_keys(id)).await;
        let expired = self.select(|id, copy| copy.fate == Fate::Expired && !has_keys(id)).await;
        for_each(revoked, |lease| self.revoke(lease)).await?;

        for lease in expired {
            if self.can_prolong && self.is_unused(lease).await? {
                let steps = vec![FollowStep::End { lease, unless_renewed_since: Some(Slot::ZERO) }];
                // If this fails, the copy is left to expire at Synod.
                let _ = self.follow(AdminCommand::Follow { after: None, steps }).await;
            }
            self.release(lease).await;
        }
        Ok(())
    }

    /// Keeps the copies alive, and learns the fates of their leases. If a round fails, the next may
    /// still be in time.
    pub(super) async fn keep(&self, source: EtcdClient) -> Infallible {
        let at_synod = async {
            loop {
                self.tend().await;
                sleep(ROUND).await;
            }
        };
        let at_etcd = async {
            loop {
                if !matches!(timeout(SURVEY_TIMEOUT, self.survey(&source)).await, Ok(Ok(()))) {
                    let _tried = timeout(SURVEY_TIMEOUT, source.log_in()).await;
                }
                sleep(ROUND).await;
            }
        };
        let (never, _): (Infallible, Infallible) = tokio::join!(at_synod, at_etcd);
        never
    }

    /// One round at Synod.
    pub(super) async fn tend(&self) {
        if self.can_prolong { self.prolong().await } else { self.renew_idle().await }
    }

    async fn prolong(&self) {
        let mut copies = self.copies.lock().await;
        let is_due = |copy: &LeaseCopy| {
            copy.is_kept() && (copy.mark.is_none() || copy.renewed_at.elapsed() >= copy.period())
        };
        let due = copies.iter().filter(|(_, copy)| is_due(copy));
        let due = Vec::from_iter(due.map(|(id, copy)| (*id, copy.mark.unwrap_or(Slot::ZERO))));
        // A reply is one number, with a bit for each lease of its command.
        let commands =
            Vec::from_iter(due.chunks(u64::BITS as usize).map(|some| AdminCommand::Prolong(some.into())));

        let sent_at = Instant::now();
        let replies =
            join_all(commands.iter().map(|command| self.client.administer_for_number(command))).await;

        for (some, reply) in due.chunks(u64::BITS as usize).zip(replies) {
            // After a lost reply the mark is old, and the lease only seems held for a while.
            let Ok(reply) = reply else { continue };
            for (bit, (lease, _)) in some.iter().enumerate() {
                let Some(copy) = copies.get_mut(lease) else { continue };
                copy.on_tended();
                if copy.mark.replace(prolonged_at(reply.slot)).is_some() && reply.value >> bit & 1 == 1 {
                    copy.on_held();
                }
                copy.renewed_at = sent_at;
            }
        }
    }

    /// Renews the copies that nobody else renews. Holders renew after a third of the time to live.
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
                copy.on_held();
            }

            let idle = copy.idle_ms.map_or(copy.renewed_at.elapsed(), Duration::from_millis);
            if copy.is_kept() && idle >= copy.ttl * 2 / 5 {
                copy.idle_ms = None;
                copy.renewed_at = Instant::now();
                due.push(*lease);
            }
        }

        // A copy whose renewal fails becomes due again.
        let _ = self.client.renew(&due).await;
    }

    /// Gives every copy its whole time to live, for its holder to move in.
    pub(super) async fn renew_all(&self) {
        let _tried =
            self.client.renew(&self.select(|_, copy| matches!(copy.fate, Fate::Lives(_))).await).await;
    }

    /// One round at etcd: forwards renewals, asks for the leases that may end, and copies new ones.
    pub(super) async fn survey(&self, source: &EtcdClient) -> Result<()> {
        let held = self.select(|_, copy| copy.needs_forwarding).await;
        for_each(held, |lease| self.forward(source, lease)).await?;

        let listed = match source::leases(source).await {
            Err(error) if is_denied(&error) => None,
            listed => Some(listed?),
        };
        let is_in_doubt = |id, copy: &LeaseCopy| {
            let is_listed = listed.as_ref().map(|all| all.contains(&id));
            let Fate::Lives(until) = copy.fate else { return is_listed == Some(true) };
            let ends_soon = until < Instant::now() + copy.ttl / 2 && copy.asked_at.elapsed() >= copy.period();
            ends_soon || is_listed == Some(false)
        };
        for_each(self.select(is_in_doubt).await, |lease| self.refresh(source, lease)).await?;

        let mut new = listed.filter(|_| self.is_whole).unwrap_or_default();
        self.copies.lock().await.keys().for_each(|known| _ = new.remove(known));
        for_each(Vec::from_iter(new), |lease| self.grant(source, lease, false)).await.map(drop)
    }

    async fn forward(&self, source: &EtcdClient, lease: LeaseId) -> Result<()> {
        self.update(lease, |copy| copy.needs_forwarding = false).await;

        // A prolongation reports the end of a copy as it does a renewal.
        if self.client.granted(lease).await?.is_none() {
            self.on_gone(lease).await;
            return Ok(());
        }

        match source::renew(source, lease).await {
            Ok(life) => self.update(lease, |copy| copy.on_life(life)).await,
            Err(error) if is_denied(&error) => {
                if !self.has_failed_to_forward.swap(true, Ordering::Relaxed) {
                    println!(
                        "WARNING: etcd doesn't let this user renew lease {lease}, whose holder has moved: it will expire there, and \
                         etcd's clients can then take its locks"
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

    /// The copy has ended at Synod.
    pub(super) async fn on_gone(&self, lease: LeaseId) {
        self.update(lease, |copy| copy.is_gone = true).await;
    }
}

fn is_denied(error: &anyhow::Error) -> bool {
    matches!(source::status(error), Some((tonic::Code::PermissionDenied, _)))
}
