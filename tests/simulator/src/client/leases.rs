//! Leases of simulated clients. Each is renewed now and then, or left alone, and has a key that
//! goes when it ends.

use std::num::NonZeroU64;

use bytes::Bytes;
use synod_client::Response;
use synod_protocol::command::{Operation, Outcome, encode_lease_ids};
use synod_protocol::txn::{Action, Txn};
use synod_protocol::{LeaseId, Revision};

use super::{ClientProcess, Service};
use crate::plan::Us;
use crate::random::Random;
use crate::story::Tracer;
use crate::violation::{Check, Violation};
use crate::world::World;

/// A learner lets a lease live for this many sixteenths of its time to live.
const COUNTED: u64 = 17;

/// A lease, and when its holder last began a call to grant or renew it.
#[derive(Clone, Copy)]
pub(super) struct Holding {
    pub(super) lease: LeaseId,
    ttl_ms: u64,
    began: Us,
}

impl Holding {
    /// Whether its time to live hasn't passed since then. After that, a lock counts as lost.
    pub(super) fn is_sure(&self, now: Us) -> bool {
        now < self.began + 1_000 * self.ttl_ms
    }
}

/// What a client does with its lease.
pub(super) fn step(held: Option<Holding>, now: Us, random: &mut Random) -> (Operation<Bytes>, Holding) {
    let chance = random.below(10);
    match held.filter(|_| chance > 0) {
        None => {
            let lease = new_id(random);
            let ttl_ms = random.between(1_000, 3_000);
            (Operation::Grant { lease, ttl_ms }, Holding { lease, ttl_ms, began: now })
        }
        Some(Holding { lease, ttl_ms, .. }) => {
            let operation = match chance {
                1 => Operation::Revoke { lease },
                2..5 => {
                    let (key, lease) = (format!("l{lease}").into(), Some(lease));
                    Operation::Txn {
                        body: Txn::new().then(Action::Put { key, value: Bytes::new(), lease }).encode(),
                    }
                }
                _ => Operation::Renew { leases: encode_lease_ids(&[lease]) },
            };
            (operation, Holding { lease, ttl_ms, began: now })
        }
    }
}

/// What a client does that wants to keep a lease.
pub(super) fn keep(
    held: Option<Holding>,
    ttl_ms: u64,
    now: Us,
    random: &mut Random,
) -> (Operation<Bytes>, Holding) {
    let Some(held) = held else {
        let lease = new_id(random);
        return (Operation::Grant { lease, ttl_ms }, Holding { lease, ttl_ms, began: now });
    };
    (Operation::Renew { leases: encode_lease_ids(&[held.lease]) }, Holding { began: now, ..held })
}

fn new_id(random: &mut Random) -> LeaseId {
    LeaseId(NonZeroU64::new(random.bits()).unwrap_or(NonZeroU64::MIN))
}

impl<T: Tracer> World<T> {
    /// Handles the reply to a call about the client's lease.
    pub(super) fn leased(&mut self, client: &mut ClientProcess, held: Holding, response: &Response) -> Check {
        match response {
            Response::Outcome(Outcome::Granted | Outcome::LeasesRenewed { gone: 0 }) => {
                // A clock that runs fast by more than that margin ends the lease sooner.
                let fastest = self.plan.fastest_clock().max(1_000 * COUNTED / 16);
                let ttl_us = held.ttl_ms * 1_000 * COUNTED / 16 * 1_000 / fastest;
                self.ledger.note_held(held.lease, held.began + ttl_us);
                // Each of its callers may have been granted one. It keeps the first.
                let wanted = client.probe.and_then(|probe| probe.wanted);
                let is_keeping = matches!(wanted, Some((Service::Lease { .. }, _)));
                if !is_keeping || client.lease.is_none_or(|kept| kept.lease == held.lease) {
                    client.lease = Some(held);
                }
            }
            Response::Outcome(Outcome::LeasesRenewed { .. }) => client.lease = None,
            Response::Outcome(Outcome::Deleted { revision }) => {
                self.ledger.record_reply(revision.unwrap_or(Revision::ZERO));
                client.lease = None;
            }
            Response::Committed(committed) => {
                self.ledger.record_reply(committed.revision.unwrap_or(Revision::ZERO));
            }
            other => {
                let what = format!("the holder of a lease was answered {other:?}");
                return Err(Violation { rule: "I21", what });
            }
        }
        Ok(())
    }
}
