//! Lease renewal: one task per client renews all of the client's leases, and batches many renewals
//! into one write.
//!
//! A lease counts as *lost* as soon as it may have expired, so a holder never relies on an expired
//! lease (rule I21). The client counts the time to live (TTL) from when it *sent* the last
//! acknowledged renewal, which is before the cluster starts counting. For example, if the renewal
//! of a 10 s lease is sent at second 3 and acknowledged at second 4, the lease counts as lost from
//! second 13.
//!
//! A lost lease may still exist, because leases survive a cluster outage of any length. So renewals
//! continue until the cluster reports that the lease has *ended*, unless the lease's policy is
//! `LossPolicy::GiveUp`.
//!
//! The task runs in the client's runtime. The deadline of a renewal is derived from the TTL, and
//! not from the deadline that the application has set for its requests.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use synod_protocol::LeaseId;
use synod_protocol::command::{Operation, Outcome, Refusal, encode_lease_ids};
use synod_protocol::message::KeyRange;
use synod_protocol::metamorphic::Cap;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::clock::timeout_at;
use crate::driver::{DriverHandle, WeakDriverHandle, lease_key};
use crate::fifo_watch;
use crate::outcome::{CallError, Failure};

/// The maximum number of leases that one write renews.
const MAX_BATCH_LEASES: Cap<usize> = Cap::size(1_024, 1..=3);

/// What to do with a lease once it may have expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LossPolicy {
    /// Keep renewing the lease. If a renewal succeeds, the lease stops counting as lost.
    KeepRenewing,
    /// Stop renewing the lease. Locks use this policy, because a lock that was reported as lost to
    /// its holder must stay lost.
    GiveUp,
}

/// The holder's view of a lease that is being renewed.
#[derive(Debug)]
pub(crate) struct LeaseStatus {
    is_lost: fifo_watch::Receiver<bool>,
    expires_at: watch::Receiver<Instant>,
}

impl LeaseStatus {
    pub(crate) fn is_lost(&self) -> bool {
        // Check the clock too, because the renewal task may not have run since this process was
        // paused.
        *self.is_lost.borrow() || *self.expires_at.borrow() <= Instant::now()
    }

    pub(crate) fn remaining(&self) -> Duration {
        if self.is_lost() { Duration::ZERO } else { *self.expires_at.borrow() - Instant::now() }
    }

    pub(crate) async fn lost(&self) {
        // Wait for the expiry time as well as for a report from the renewal task, because that task
        // may not be running.
        while !self.is_lost() {
            let expires_at = *self.expires_at.borrow();
            // `wait_for` fails if the lease isn't tracked any more, which also counts as a loss.
            let reported = async { self.is_lost.wait_for(|is_lost| *is_lost).await.is_ok() };
            if timeout_at(expires_at, reported).await.is_some() {
                return;
            }
        }
    }

    pub(crate) async fn ended(&self) {
        // The channel closes when the `TrackedLease` is dropped.
        let _has_ended = self.is_lost.wait_for(|_| false).await.is_err();
    }
}

/// The renewal task's view of a lease. Dropping it reports to the holder that the lease has ended.
#[derive(Debug)]
pub(super) struct TrackedLease {
    id: LeaseId,
    ttl: Duration,
    /// The earliest possible expiry: one time to live after the last acknowledged renewal was sent.
    expires_at: watch::Sender<Instant>,
    /// When to renew the lease next.
    renew_at: Instant,
    policy: LossPolicy,
    is_lost: fifo_watch::Sender<bool>,
}

impl TrackedLease {
    /// `sent_at` is when the lease's grant was sent.
    fn new(id: LeaseId, ttl: Duration, sent_at: Instant, policy: LossPolicy) -> TrackedLease {
        let expires_at = watch::Sender::new(sent_at + ttl);
        let is_lost = fifo_watch::Sender::new(false);
        TrackedLease { id, ttl, expires_at, renew_at: sent_at + ttl / 3, policy, is_lost }
    }

    pub(super) fn id(&self) -> LeaseId {
        self.id
    }

    fn expires_at(&self) -> Instant {
        *self.expires_at.borrow()
    }

    fn mark_lost(&self) {
        self.is_lost.send_replace(true);
    }

    /// Whether renewals have stopped for this lease. Such a lease is tracked only so that
    /// `Client::close` revokes it.
    fn is_given_up(&self) -> bool {
        self.policy == LossPolicy::GiveUp && *self.is_lost.borrow()
    }
}

type Leases = BTreeMap<LeaseId, TrackedLease>;

/// The leases of a client. The renewal task shares this state with the application's handles.
#[derive(Debug, Default)]
pub(crate) struct LeaseRenewer {
    state: Mutex<State>,
    /// Wakes the task when `wake_at` has become earlier.
    rescheduled: Notify,
}

#[derive(Debug, Default)]
struct State {
    leases: Leases,
    /// When the task must run next. There may be very many leases, so the task doesn't poll them
    /// before that time.
    wake_at: Option<Instant>,
    is_stopped: bool,
}

/// A renewal that was acknowledged.
#[derive(Debug)]
struct Renewed {
    sent_at: Instant,
    ids: Vec<LeaseId>,
    /// The subset of `ids` that had already ended.
    ended: Vec<LeaseId>,
}

impl LeaseRenewer {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Starts to renew a lease whose grant was sent at `sent_at`. Returns the lease's status, and
    /// whether the lease will be renewed. No lease is renewed after `stop` was called.
    pub(crate) fn track(
        &self,
        id: LeaseId,
        ttl: Duration,
        sent_at: Instant,
        policy: LossPolicy,
    ) -> (LeaseStatus, bool) {
        let lease = TrackedLease::new(id, ttl, sent_at, policy);
        let status =
            LeaseStatus { is_lost: lease.is_lost.subscribe(), expires_at: lease.expires_at.subscribe() };

        let mut state = self.state();
        if state.is_stopped {
            return (status, false);
        }
        if state.wake_at.is_none_or(|wake_at| lease.renew_at < wake_at) {
            state.wake_at = Some(lease.renew_at);
            self.rescheduled.notify_one();
        }
        state.leases.insert(id, lease);
        (status, true)
    }

    /// Marks the lease of a lock as lost. This notifies the lock's holder, and stops the renewals.
    pub(crate) fn give_up(&self, id: LeaseId) {
        self.state().leases.get(&id).inspect(|lease| lease.mark_lost());
    }

    /// Stops tracking a lease that has ended, or whose handle was dropped.
    pub(crate) fn remove(&self, id: LeaseId) {
        self.state().leases.remove(&id).inspect(TrackedLease::mark_lost);
    }

    /// Stops all renewals, marks all leases as lost, and returns them. When a returned lease is
    /// dropped, its holder is notified that the lease has ended.
    pub(super) fn stop(&self) -> Vec<TrackedLease> {
        let mut state = self.state();
        state.is_stopped = true;
        state.leases.values().for_each(TrackedLease::mark_lost);
        std::mem::take(&mut state.leases).into_values().collect()
    }

    /// The renewal task. It runs until its future is dropped.
    pub(super) async fn run(&self, driver: WeakDriverHandle) {
        let mut in_flight: JoinSet<Result<Renewed, (Vec<LeaseId>, CallError)>> = JoinSet::new();
        let renew = |ids: Vec<LeaseId>, leases: &Leases| {
            // Use the shortest TTL in the batch as the deadline. An acknowledgement that took
            // longer would be useless for the lease with that TTL.
            let deadline = ids.iter().filter_map(|id| Some(leases.get(id)?.ttl)).min();
            let (driver, sent_at) = (deadline.and_then(|deadline| driver.upgrade(deadline)), Instant::now());
            async move {
                let Some(driver) = driver else { return Err((ids, CallError::Unknown)) };
                match renew_leases(&driver, &ids).await {
                    Ok(ended) => Ok(Renewed { sent_at, ids, ended }),
                    Err(error) => Err((ids, error)),
                }
            }
        };

        loop {
            let wake_at = self.state().wake_at;
            let reply = tokio::select! {
                biased;
                Some(Ok(reply)) = in_flight.join_next() => Some(reply),
                () = sleep_until(wake_at) => None,
                () = self.rescheduled.notified() => continue,
            };

            let (State { leases, wake_at, .. }, now) = (&mut *self.state(), Instant::now());
            match reply {
                Some(Ok(renewed)) => on_renewed(leases, renewed, now),
                // The whole batch is denied if the user has lost permission to renew one of its
                // leases. Retry each half separately, so that the other leases don't expire.
                Some(Err((ids, CallError::Failed(Failure::Refused(Refusal::Denied))))) if ids.len() > 1 => {
                    for half in ids.chunks(ids.len().div_ceil(2)) {
                        in_flight.spawn(renew(half.to_vec(), leases));
                    }
                }
                Some(Err((ids, _))) => on_failed(leases, &ids, now),
                None => {
                    mark_expired(leases, now);
                    let due = take_due(leases, now);
                    if !due.is_empty() {
                        in_flight.spawn(renew(due, leases));
                    }
                }
            }
            *wake_at = next_wake(leases);
        }
    }
}

async fn sleep_until(time: Option<Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time).await,
        None => std::future::pending().await,
    }
}

/// Reports a possible lease expiry to the holders.
fn mark_expired(leases: &Leases, now: Instant) {
    leases.values().filter(|lease| lease.expires_at() <= now).for_each(TrackedLease::mark_lost);
}

/// When the next renewal is due, or the next lease may expire.
fn next_wake(leases: &Leases) -> Option<Instant> {
    let wake = |lease: &TrackedLease| {
        if *lease.is_lost.borrow() { lease.renew_at } else { lease.renew_at.min(lease.expires_at()) }
    };
    leases.values().filter(|lease| !lease.is_given_up()).map(wake).min()
}

/// Returns the leases to renew at this time, and schedules their next renewal.
///
/// If any renewal is due, the result also includes each lease that will be due within a twelfth of
/// its TTL. Renewing those leases early lets them share a batch from then on.
fn take_due(leases: &mut Leases, now: Instant) -> Vec<LeaseId> {
    if leases.values().all(|lease| lease.renew_at > now || lease.is_given_up()) {
        return Vec::new();
    }
    let soon =
        leases.values_mut().filter(|lease| lease.renew_at <= now + lease.ttl / 12 && !lease.is_given_up());
    soon.map(|lease| {
        lease.renew_at = now + lease.ttl / 3;
        lease.id
    })
    .collect()
}

/// Schedules an early retry for the leases of a failed renewal.
fn on_failed(leases: &mut Leases, ids: &[LeaseId], now: Instant) {
    for id in ids {
        if let Some(lease) = leases.get_mut(id) {
            lease.renew_at = lease.renew_at.min(now + lease.ttl / 12);
        }
    }
}

fn on_renewed(leases: &mut Leases, Renewed { sent_at, ids, ended }: Renewed, now: Instant) {
    for id in ended {
        leases.remove(&id).inspect(TrackedLease::mark_lost);
    }

    for id in ids {
        if let Some(lease) = leases.get_mut(&id) {
            // If a lock's lease had passed its expiry time, mark it as lost despite this renewal.
            // The holder checks the clock itself, so it may have seen the loss already, and a lost
            // lock must stay lost.
            if lease.policy == LossPolicy::GiveUp && lease.expires_at() <= now {
                lease.mark_lost();
            }
            lease.expires_at.send_replace(lease.expires_at().max(sent_at + lease.ttl));
            if lease.expires_at() > now && lease.policy == LossPolicy::KeepRenewing && *lease.is_lost.borrow()
            {
                lease.is_lost.send_replace(false);
            }
        }
    }
}

/// Renews leases in batches. Returns the leases that have already ended.
pub(crate) async fn renew_leases(driver: &DriverHandle, ids: &[LeaseId]) -> Result<Vec<LeaseId>, CallError> {
    let mut ended = Vec::new();
    let mut batches: Vec<&[LeaseId]> = ids.chunks(MAX_BATCH_LEASES.get()).collect();
    while let Some(batch) = batches.pop() {
        match driver.write(Operation::Renew { leases: encode_lease_ids(batch) }).await.map(|at| at.value) {
            Ok(Outcome::LeasesRenewed { gone: 0 }) => {}
            Ok(Outcome::LeasesRenewed { gone }) if gone == batch.len() as u64 => {
                ended.extend_from_slice(batch)
            }
            Ok(Outcome::LeasesRenewed { .. }) => ended.extend(find_ended(driver, batch).await?),
            Ok(_) => return Err(CallError::Unknown),
            // The list of lease IDs exceeds the cluster's maximum value size, so split the batch.
            Err(CallError::Failed(Failure::Refused(Refusal::ValueTooLong { .. }))) if batch.len() > 1 => {
                batches.extend(batch.chunks(batch.len().div_ceil(2)));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(ended)
}

/// Finds out which of these leases have ended, with one concurrent query per lease. This is needed
/// because the reply to a renewal only counts the ended leases. Every learner stores that reply in
/// its state, where a list of IDs would take too much space.
async fn find_ended(driver: &DriverHandle, ids: &[LeaseId]) -> Result<Vec<LeaseId>, CallError> {
    let queries: Vec<_> =
        ids.iter().map(|id| driver.query_leases(KeyRange::one(lease_key(id.0.get())))).collect();
    let mut ended = Vec::new();
    for (id, query) in ids.iter().zip(queries) {
        if query.await?.is_empty() {
            ended.push(*id);
        }
    }
    Ok(ended)
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Leases from their ids, their times to live in seconds, and when their grants were sent.
    fn tracked(grants: &[(u64, u32, Instant)]) -> Leases {
        let lease = |(id, ttl_s, sent_at): &(u64, u32, Instant)| {
            let id = LeaseId(NonZeroU64::new(*id).unwrap());
            (id, TrackedLease::new(id, SECOND * *ttl_s, *sent_at, LossPolicy::GiveUp))
        };
        grants.iter().map(lease).collect()
    }

    fn numbers(ids: &[LeaseId]) -> Vec<u64> {
        ids.iter().map(|lease| lease.0.get()).collect()
    }

    #[test]
    fn leases_that_are_due_at_nearly_the_same_time_are_renewed_together_from_then_on() {
        let start = Instant::now();
        let mut leases = tracked(&[(1, 12, start), (2, 12, start + SECOND), (3, 12, start + SECOND * 3)]);
        assert_eq!(take_due(&mut leases, start + SECOND * 3), []);
        assert_eq!(numbers(&take_due(&mut leases, start + SECOND * 4)), [1, 2]);
        assert_eq!(numbers(&take_due(&mut leases, start + SECOND * 7)), [1, 2, 3]);
    }

    #[test]
    fn a_lease_lives_from_when_its_last_acknowledged_renewal_was_sent() {
        let start = Instant::now();
        let mut leases = tracked(&[(1, 12, start), (2, 12, start)]);
        let ids: Vec<LeaseId> = leases.keys().copied().collect();
        let renewed = |sent_at, ended| Renewed { sent_at, ids: ids.clone(), ended };
        on_renewed(&mut leases, renewed(start + SECOND * 4, vec![ids[1]]), start);
        // The reply to an earlier renewal comes late.
        on_renewed(&mut leases, renewed(start + SECOND, Vec::new()), start);
        assert_eq!(
            leases.into_values().map(|lease| lease.expires_at()).collect::<Vec<_>>(),
            [start + SECOND * 16]
        );
    }

    #[test]
    fn a_lease_that_may_have_expired_is_renewed_until_a_fresh_renewal_is_acknowledged() {
        let start = Instant::now();
        let mut leases = tracked(&[(1, 12, start)]);
        let lease = leases.values_mut().next().unwrap();
        lease.policy = LossPolicy::KeepRenewing;
        let (lost, now) = (lease.is_lost.subscribe(), start + SECOND * 60);
        mark_expired(&leases, now);
        let ids = take_due(&mut leases, now);
        on_failed(&mut leases, &ids, now);
        assert_eq!(next_wake(&leases), Some(now + SECOND));
        for (sent_at, is_lost) in [(now - SECOND * 12, true), (now, false)] {
            on_renewed(&mut leases, Renewed { sent_at, ids: ids.clone(), ended: Vec::new() }, now);
            assert_eq!(*lost.borrow(), is_lost);
        }
    }

    #[test]
    fn the_lease_of_a_lock_is_lost_as_soon_as_it_may_expire_and_stays_lost() {
        let start = Instant::now();
        let mut leases = tracked(&[(1, 12, start), (2, 24, start)]);
        let ids: Vec<LeaseId> = leases.keys().copied().collect();
        let [lost, other] = [0, 1].map(|index| leases[&ids[index]].is_lost.subscribe());
        // The last renewal wasn't answered, and the next one would come too late.
        leases.values_mut().for_each(|lease| lease.renew_at = start + SECOND * 13);
        let now = start + SECOND * 12;
        assert_eq!(next_wake(&leases), Some(now));
        mark_expired(&leases, now);
        on_renewed(&mut leases, Renewed { sent_at: start + SECOND * 8, ids, ended: Vec::new() }, now);
        assert_eq!((*lost.borrow(), *other.borrow()), (true, false));
        assert_eq!(numbers(&take_due(&mut leases, now + SECOND)), [2]);
    }
}
