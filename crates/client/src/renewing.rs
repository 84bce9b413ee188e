//! The task that renews a client's leases, many in one call.
//!
//! It tries until the cluster says that a lease has ended: a lease outlives an outage, however
//! long.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use synod_protocol::LeaseId;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::client::WeakClient;
use crate::{CallError, Failure, Refusal};

/// A lease that is renewed.
#[derive(Debug)]
pub(crate) struct Kept {
    pub(crate) id: LeaseId,
    pub(crate) ttl: Duration,
    /// Its time to live after the last acknowledged renewal was sent.
    pub(crate) until: watch::Sender<Instant>,
    /// When to renew it next.
    pub(crate) next: Instant,
    /// Whether to stop once it may have ended: the holder of a lock has then stopped its work.
    pub(crate) gives_up: bool,
    pub(crate) lost: watch::Sender<bool>,
}

impl Kept {
    fn ends(&self) -> Instant {
        *self.until.borrow()
    }
}

/// A renewal that was acknowledged.
#[derive(Debug)]
struct Renewed {
    sent: Instant,
    leases: Vec<LeaseId>,
    /// Those of them that have ended.
    gone: Vec<LeaseId>,
}

/// Renews the leases of a client until all its handles are gone.
pub(crate) async fn keep(client: WeakClient, mut granted: mpsc::UnboundedReceiver<Kept>) {
    let client = Arc::new(client);
    let mut kept: BTreeMap<LeaseId, Kept> = BTreeMap::new();
    let mut renewals: JoinSet<Result<Renewed, (Vec<LeaseId>, CallError)>> = JoinSet::new();
    // There may be very many, so they are looked through only for a renewal.
    let mut wake: Option<Instant> = None;
    let renew = |leases: Vec<LeaseId>| {
        let (client, sent) = (Arc::clone(&client), Instant::now());
        async move {
            let Some(client) = client.upgrade() else { return Err((leases, CallError::Unknown)) };
            match client.renew(&leases).await {
                Ok(gone) => Ok(Renewed { sent, leases, gone }),
                Err(error) => Err((leases, error)),
            }
        }
    };
    loop {
        tokio::select! {
            lease = granted.recv() => match lease {
                Some(lease) => {
                    wake = Some(wake.map_or(lease.next, |wake| wake.min(lease.next)));
                    kept.insert(lease.id, lease);
                    continue;
                }
                None => return,
            },
            Some(renewed) = renewals.join_next(), if !renewals.is_empty() => {
                match renewed {
                    Ok(Ok(renewed)) => note_renewed(&mut kept, renewed, Instant::now()),
                    // One lease that isn't this user's any more must not end the others.
                    Ok(Err((leases, CallError::Failed(Failure::Refused(Refusal::Denied))))) if leases.len() > 1 => {
                        for half in leases.chunks(leases.len().div_ceil(2)) {
                            renewals.spawn(renew(half.to_vec()));
                        }
                    }
                    Ok(Err((leases, _))) => note_failed(&mut kept, &leases, Instant::now()),
                    Err(_) => {}
                }
                wake = next_wake(&kept);
                continue;
            }
            () = sleep_until(wake) => {}
        }
        let now = Instant::now();
        drop_over(&mut kept, now);
        let due = take_due(&mut kept, now);
        if !due.is_empty() {
            renewals.spawn(renew(due));
        }
        wake = next_wake(&kept);
    }
}

async fn sleep_until(wake: Option<Instant>) {
    match wake {
        Some(wake) => tokio::time::sleep_until(wake).await,
        None => std::future::pending().await,
    }
}

/// Tells of leases that may have ended. Forgets those that nobody holds any more.
fn drop_over(kept: &mut BTreeMap<LeaseId, Kept>, now: Instant) {
    kept.retain(|_, lease| {
        let is_over = lease.ends() <= now;
        if is_over {
            lease.lost.send_replace(true);
        }
        !(lease.lost.is_closed() || (is_over && lease.gives_up))
    });
}

/// When a lease is due, or lost.
fn next_wake(kept: &BTreeMap<LeaseId, Kept>) -> Option<Instant> {
    let wake = |lease: &Kept| if *lease.lost.borrow() { lease.next } else { lease.next.min(lease.ends()) };
    kept.values().map(wake).min()
}

/// If a lease is due: all that are due soon, so that they are renewed together from then on.
fn take_due(kept: &mut BTreeMap<LeaseId, Kept>, now: Instant) -> Vec<LeaseId> {
    if kept.values().all(|lease| lease.next > now) {
        return Vec::new();
    }
    let soon = kept.values_mut().filter(|lease| lease.next <= now + lease.ttl / 12);
    soon.map(|lease| {
        lease.next = now + lease.ttl / 3;
        lease.id
    })
    .collect()
}

/// A renewal has failed: the next one comes sooner.
fn note_failed(kept: &mut BTreeMap<LeaseId, Kept>, leases: &[LeaseId], now: Instant) {
    for id in leases {
        if let Some(lease) = kept.get_mut(id) {
            lease.next = lease.next.min(now + lease.ttl / 12);
        }
    }
}

fn note_renewed(kept: &mut BTreeMap<LeaseId, Kept>, Renewed { sent, leases, gone }: Renewed, now: Instant) {
    for id in gone {
        if let Some(lease) = kept.remove(&id) {
            lease.lost.send_replace(true);
        }
    }
    for id in leases {
        if let Some(lease) = kept.get_mut(&id) {
            lease.until.send_replace(lease.ends().max(sent + lease.ttl));
            if lease.ends() > now {
                lease.lost.send_if_modified(std::mem::take);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn kept(leases: &[(u64, u32, Instant)]) -> BTreeMap<LeaseId, Kept> {
        let lease = |(id, ttl_s, sent): &(u64, u32, Instant)| {
            let (id, ttl) = (LeaseId(NonZeroU64::new(*id).unwrap()), SECOND * *ttl_s);
            (
                id,
                Kept {
                    id,
                    ttl,
                    until: watch::Sender::new(*sent + ttl),
                    next: *sent + ttl / 3,
                    gives_up: true,
                    lost: watch::channel(false).0,
                },
            )
        };
        leases.iter().map(lease).collect()
    }

    fn numbers(leases: &[LeaseId]) -> Vec<u64> {
        leases.iter().map(|lease| lease.0.get()).collect()
    }

    #[test]
    fn leases_that_are_due_at_nearly_the_same_time_are_renewed_together_from_then_on() {
        let start = Instant::now();
        let mut kept = kept(&[(1, 12, start), (2, 12, start + SECOND), (3, 12, start + SECOND * 3)]);
        assert_eq!(take_due(&mut kept, start + SECOND * 3), []);
        assert_eq!(numbers(&take_due(&mut kept, start + SECOND * 4)), [1, 2]);
        assert_eq!(numbers(&take_due(&mut kept, start + SECOND * 7)), [1, 2, 3]);
    }

    #[test]
    fn a_lease_lives_from_when_its_last_acknowledged_renewal_was_sent() {
        let start = Instant::now();
        let mut kept = kept(&[(1, 12, start), (2, 12, start)]);
        let leases: Vec<LeaseId> = kept.keys().copied().collect();
        let renewed = |sent, gone| Renewed { sent, leases: leases.clone(), gone };
        note_renewed(&mut kept, renewed(start + SECOND * 4, vec![leases[1]]), start);
        // The answer to an earlier one comes late.
        note_renewed(&mut kept, renewed(start + SECOND, Vec::new()), start);
        assert_eq!(kept.into_values().map(|lease| lease.ends()).collect::<Vec<_>>(), [start + SECOND * 16]);
    }

    #[test]
    fn a_lease_that_may_have_ended_is_tried_until_a_fresh_renewal_is_acknowledged() {
        let start = Instant::now();
        let mut kept = kept(&[(1, 12, start)]);
        let lease = kept.values_mut().next().unwrap();
        lease.gives_up = false;
        let (lost, now) = (lease.lost.subscribe(), start + SECOND * 60);
        drop_over(&mut kept, now);
        let leases = take_due(&mut kept, now);
        note_failed(&mut kept, &leases, now);
        assert_eq!(next_wake(&kept), Some(now + SECOND));
        for (sent, is_lost) in [(now - SECOND * 12, true), (now, false)] {
            note_renewed(&mut kept, Renewed { sent, leases: leases.clone(), gone: Vec::new() }, now);
            assert_eq!(*lost.borrow(), is_lost);
        }
    }

    #[test]
    fn a_lease_is_lost_as_soon_as_it_ends_and_forgotten_once_nobody_holds_it() {
        let start = Instant::now();
        let mut kept = kept(&[(1, 12, start), (2, 12, start), (3, 24, start)]);
        let ids: Vec<LeaseId> = kept.keys().copied().collect();
        let [lost, held] = [0, 2].map(|place| kept[&ids[place]].lost.subscribe());
        drop_over(&mut kept, start);
        assert_eq!(kept.keys().copied().collect::<Vec<_>>(), [ids[0], ids[2]]);
        // The last renewal wasn't answered, and the next one would come too late.
        kept.values_mut().for_each(|lease| lease.next = start + SECOND * 13);
        assert_eq!(next_wake(&kept), Some(start + SECOND * 12));
        drop_over(&mut kept, start + SECOND * 12);
        assert_eq!((*lost.borrow(), *held.borrow(), kept.len()), (true, false, 1));
    }
}
