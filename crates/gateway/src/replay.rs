//! Works out what a transaction saw, if that was too much for one answer, or its learner is gone.
//!
//! Every learner knows the outcome: whether the conditions held, and the revision of the changes.
//! The rest follows from the keys at the revision before, which any learner can tell. A transaction
//! that changed nothing has no revision, but it has left no trace either: it is done anew.

use std::collections::BTreeMap;

use bytes::Bytes;
use synod_client::txn::{Action, Condition, Done, Step, Txn};
use synod_client::{
    CallError, Client, Committed, Consistency, Failure, Found, Keys, LeaseId, List, Record, Refusal, Results,
    Revision, Stamp,
};

use crate::share::Held;
use crate::{Gateway, now};

/// All that came of a transaction.
#[derive(Debug)]
pub(crate) struct Came {
    pub(crate) held: bool,
    /// The revision before it.
    pub(crate) before: Revision,
    pub(crate) results: Results,
}

impl Gateway {
    /// Does a transaction.
    pub(crate) async fn commit(&self, txn: &Txn) -> Result<Came, CallError> {
        loop {
            let Committed { held, revision, seen } = self.client.txn(txn.clone()).await?.value;
            if let Some(results) = seen {
                let before = Revision(results.revision.0 - u64::from(revision.is_some()));
                return Ok(Came { held, before, results });
            }
            if let Some(revision) = revision {
                // With the gateway's own rights: a user may delete keys without a right to read.
                loop {
                    match Replay::at(self, &self.own, Revision(revision.0 - 1)).run(txn, Some(held)).await {
                        // The past lacks the keys of a large delete until they are counted.
                        Err(CallError::Failed(Failure::Busy)) => {}
                        came => return came.map_err(|_| CallError::Unknown),
                    }
                }
            }
            // If it would still change nothing, reading will do. The user's rights count for that.
            let now = now(&self.client, Consistency::Linearizable).await?;
            let came = Replay::at(self, &self.client, now).run(txn, None).await;
            let is_too_large =
                came.as_ref().is_err_and(|error| *error == Failure::from(Refusal::TOO_MUCH_HELD).into());
            if is_too_large || came.as_ref().is_ok_and(|came| came.results.revision == now) {
                return came;
            }
        }
    }
}

/// The keys at a revision, with the steps so far laid over them.
struct Replay<'a> {
    client: &'a Client,
    before: Revision,
    put: BTreeMap<&'a Bytes, (&'a Bytes, Option<LeaseId>)>,
    deleted: Vec<&'a Keys>,
    /// Counts what was read.
    held: Held,
}

impl<'a> Replay<'a> {
    fn at(gateway: &Gateway, client: &'a Client, before: Revision) -> Replay<'a> {
        Replay { client, before, put: BTreeMap::new(), deleted: Vec::new(), held: gateway.share.nothing() }
    }

    async fn run(mut self, txn: &'a Txn, held: Option<bool>) -> Result<Came, CallError> {
        let held = match held {
            Some(held) => held,
            None => self.holds(txn).await?,
        };
        let branch = |txn: &'a Txn, held| if held { &txn.then } else { &txn.otherwise }.iter().rev();
        let (mut waiting, mut steps) = (Vec::from_iter(branch(txn, held)), Vec::new());
        while let Some(step) = waiting.pop() {
            steps.push(match step {
                Step::Do(Action::Put { key, value, lease }) => {
                    self.put.insert(key, (value, *lease));
                    Done::Put
                }
                Step::Do(Action::Delete(keys)) => Done::Deleted(self.delete(keys).await?),
                Step::Do(Action::Read(keys)) => Done::Read(self.read(keys).await?),
                Step::Do(Action::Txn) => unreachable!("only flat transactions have this step"),
                Step::Txn(inner) => {
                    let held = self.holds(inner).await?;
                    waiting.extend(branch(inner, held));
                    Done::Txn(held)
                }
            });
        }
        let has_changed = steps.iter().any(|step| matches!(step, Done::Put | Done::Deleted(1..)));
        let revision = if has_changed { self.before.next() } else { self.before };
        Ok(Came { held, before: self.before, results: Results { revision, steps } })
    }

    fn list(&self, keys: &Keys) -> List {
        self.client.list(keys.clone()).at(self.before)
    }

    fn is_deleted(&self, key: &[u8]) -> bool {
        self.deleted.iter().any(|keys| keys.contains(key))
    }

    /// Conditions see none of the steps.
    async fn holds(&self, txn: &Txn) -> Result<bool, CallError> {
        for Condition { keys, test } in &txn.when {
            let (mut list, mut held) = (self.list(keys), None);
            while let Some(Found { record, .. }) = list.next().await? {
                held = Some(
                    held != Some(false) && test.holds(Some((record.stamp, &record.value)), || record.lease),
                );
            }
            if !held.unwrap_or_else(|| test.holds(None, || None)) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn delete(&mut self, keys: &'a Keys) -> Result<u64, CallError> {
        let (mut list, mut count) = (self.list(keys).keys_only(), 0);
        while let Some(found) = list.next().await? {
            count += u64::from(!self.is_deleted(&found.key));
        }
        self.deleted.push(keys);
        Ok(count)
    }

    async fn read(&mut self, keys: &Keys) -> Result<Vec<Found>, CallError> {
        let (mut list, mut all) = (self.list(keys), BTreeMap::new());
        while let Some(Found { key, record }) = list.next().await? {
            self.held.gather(size_of::<Found>() + key.len() + record.value.len()).map_err(Failure::from)?;
            all.extend((!self.is_deleted(&key)).then_some((key, record)));
        }
        let modified = self.before.next();
        for (&key, &(value, lease)) in self.put.iter().filter(|(key, _)| keys.contains(key)) {
            self.held.gather(size_of::<Found>() + key.len() + value.len()).map_err(Failure::from)?;
            let (created, version) =
                all.get(key).map_or((modified, 1), |old| (old.stamp.created, old.stamp.version + 1));
            all.insert(
                key.clone(),
                Record { stamp: Stamp { created, modified, version }, value: value.clone(), lease },
            );
        }
        Ok(all.into_iter().map(|(key, record)| Found { key, record }).collect())
    }
}
