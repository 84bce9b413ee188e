//! Writes the keys of `synod import` in their order of creation, on which locks and queues rely.
//!
//! Concurrent requests may take effect in any order, and one request at a time would be slow. So
//! the puts are sent in rounds, and each has the condition that its predecessor has been written in
//! the same round. A put that arrives too early does nothing, and is repeated in the next round.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use anyhow::Context;
use futures::future::join_all;
use synod_client::txn::{Action, Comparison, Predicate, Txn};
use synod_client::{CallError, Client, Consistency, Failure, KeyRange, Refusal, Revision};
use synod_console::eprintln;
use synod_protocol::metamorphic::Cap;

use super::formats::name;
use super::leases::{Notes, Put};

/// The maximum number of puts in a round.
const ROUND_PUTS: Cap<u64> = Cap::size(512, 1..=4);
/// A round gets no further put once its values have this many bytes.
const ROUND_BYTES: Cap<usize> = Cap::size(4 << 20, 1..=200);
/// The interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

enum Outcome {
    Written,
    /// A condition didn't hold.
    Repeat,
    /// The key's lease has ended, or was replaced.
    Skipped,
}

/// Writes the keys, and returns their number. With `keeps_leases`, a key that has a lease in the
/// cluster stays attached to it.
pub(super) async fn write(
    client: &Client,
    mut puts: Vec<Put>,
    keeps_leases: bool,
    notes: &mut Notes,
) -> anyhow::Result<usize> {
    puts.sort_by_key(|put| put.created);
    let all = puts.len();
    let mut waiting = VecDeque::from(puts);
    let mut written = 0;
    let mut reported = Instant::now();

    while !waiting.is_empty() {
        let mut round = next_round(&mut waiting, client.cluster().limits.session_window);
        let failure = |written: usize, put: &Put| {
            format!(
                "only {written} of {all} keys are imported (it is safe to run the import again); failed at {}",
                name(&put.key)
            )
        };
        let txns = transactions(client, &round, keeps_leases).await;
        let txns = txns.with_context(|| failure(written, &round[0]))?;
        let outcomes =
            join_all(round.iter_mut().zip(txns).map(|(put, txn)| send(client, put, txn, keeps_leases))).await;
        written += outcomes.iter().filter(|outcome| matches!(outcome, Ok(Outcome::Written))).count();

        let mut repeated = Vec::new();
        for (put, outcome) in round.into_iter().zip(outcomes) {
            match outcome.with_context(|| failure(written, &put))? {
                Outcome::Written if put.lease.is_none() && put.current_lease.is_some() => {
                    notes.still_leased.push(put.key)
                }
                Outcome::Written => {}
                Outcome::Repeat => repeated.push(put),
                Outcome::Skipped => notes.skipped.push(put.key),
            }
        }
        repeated.into_iter().rev().for_each(|put| waiting.push_front(put));

        if reported.elapsed() >= PROGRESS_INTERVAL {
            reported = Instant::now();
            eprintln!("{written} of {all} keys imported");
        }
    }
    Ok(written)
}

fn next_round(waiting: &mut VecDeque<Put>, session_window: u64) -> Vec<Put> {
    let mut round = Vec::new();
    let mut bytes = 0;
    while (round.len() as u64) < ROUND_PUTS.get().min(session_window)
        && bytes < ROUND_BYTES.get()
        && let Some(put) = waiting.pop_front()
    {
        bytes += put.value.len();
        round.push(put);
    }
    round
}

/// Builds the transaction for each put of a round.
async fn transactions(client: &Client, round: &[Put], keeps_leases: bool) -> Result<Vec<Txn>, CallError> {
    let before_round = match round.iter().find(|put| put.created.is_some()) {
        Some(put) => client.record(put.key.clone(), Consistency::Linearizable).await?.value.revision,
        None => Revision::ZERO,
    };

    let mut txns = Vec::new();
    let mut predecessor = None;
    for put in round {
        let lease = put.current_lease.or(put.lease);
        let mut txn = Txn::new().then(Action::Put { key: put.key.clone(), value: put.value.clone(), lease });
        let keys = KeyRange::one(put.key.clone());
        if keeps_leases {
            txn = txn.when(keys.clone(), Predicate::Lease(Comparison::Equal, put.current_lease));
        }
        if put.created.is_some()
            && let Some(predecessor) = predecessor.replace(keys)
        {
            txn = txn.when(predecessor, Predicate::Modified(Comparison::Greater, before_round));
        }
        txns.push(txn);
    }
    Ok(txns)
}

async fn send(client: &Client, put: &mut Put, txn: Txn, keeps_leases: bool) -> Result<Outcome, CallError> {
    match client.txn(txn).await {
        Ok(reply) if reply.value.held => Ok(Outcome::Written),
        Ok(_) if !keeps_leases || put.refresh(client).await? => Ok(Outcome::Repeat),
        Ok(_) | Err(CallError::Failed(Failure::Refused(Refusal::NoLease))) => Ok(Outcome::Skipped),
        Err(error) => Err(error),
    }
}
