//! Decides which lease each key of `synod import` gets, so that no key outlives its lease.
//!
//! The lease ID in an export isn't trusted, because it may belong to another cluster, where the
//! same ID means something else. The exported record is instead looked up in this cluster's
//! history, which shows its lease. That also works for exports that don't show leases.

use std::collections::BTreeMap;

use anyhow::{Context, bail};
use bytes::Bytes;
use futures::{StreamExt, stream};
use synod_client::{CallError, Client, Consistency, Failure, KeyRange, LeaseId, Record, Revision};
use synod_console::eprintln;

use super::formats::{Entry, Leased, name};
use crate::exit::Usage;

/// The maximum number of reads in flight.
pub(super) const MAX_READS: usize = 128;

/// A key to write.
#[derive(Debug)]
pub(super) struct Put {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    /// The revision that created the key in the exported store.
    pub(super) created: Option<Revision>,
    /// The lease that the key had when it was exported.
    pub(super) lease: Option<LeaseId>,
    /// The lease that the key has in the cluster, as far as is known.
    pub(super) current_lease: Option<LeaseId>,
}

impl Put {
    /// Reads the key's current lease. Returns false if the key has passed from its exported lease
    /// to another one, whose holder must keep it.
    pub(super) async fn refresh(&mut self, client: &Client) -> Result<bool, CallError> {
        let current = client.record(self.key.clone(), Consistency::Linearizable).await?.value.record;
        self.current_lease = current.and_then(|record| record.lease);
        Ok(self.lease.zip(self.current_lease).is_none_or(|(exported, current)| exported == current))
    }
}

/// The keys that weren't imported as they are in the input, because of a lease.
#[derive(Debug, Default)]
pub(super) struct Notes {
    pub(super) skipped: Vec<Bytes>,
    /// These had no lease in the input, and keep the one that they have in the cluster.
    pub(super) still_leased: Vec<Bytes>,
}

impl Notes {
    pub(super) fn print(&self) {
        let skipped = "are left out, because they had a lease that has ended, was replaced, or can't be \
                       found in this cluster's history";
        for (keys, what) in [(&self.skipped, skipped), (&self.still_leased, "keep the lease that they have")]
        {
            if let Some(example) = keys.first() {
                eprintln!(
                    "{} keys, such as {}, {what}; --without-leases imports them as permanent keys",
                    keys.len(),
                    name(example)
                );
            }
        }
    }
}

/// Returns the puts for these entries, in key order, without the keys whose leases are gone.
pub(super) async fn plan(
    client: &Client,
    entries: BTreeMap<Bytes, Entry>,
    without_leases: bool,
    notes: &mut Notes,
) -> anyhow::Result<Vec<Put>> {
    let plan_one = |(key, mut entry): (Bytes, Entry)| async move {
        let value = std::mem::take(&mut entry.value).into();
        let mut put = Put { key, value, created: entry.created, lease: None, current_lease: None };
        let is_wanted = without_leases || find_lease(client, &entry, &mut put).await?;
        anyhow::Ok((put, is_wanted))
    };

    let mut planned = stream::iter(entries).map(plan_one).buffered(MAX_READS);
    let mut puts = Vec::new();
    while let Some(result) = planned.next().await {
        match result? {
            (put, true) => puts.push(put),
            (put, false) => notes.skipped.push(put.key),
        }
    }
    Ok(puts)
}

/// Sets the leases of `put`, and returns whether the key may be written.
async fn find_lease(client: &Client, entry: &Entry, put: &mut Put) -> anyhow::Result<bool> {
    if entry.leased == Leased::No {
        return Ok(true);
    }

    let failure = || format!("cannot look up the lease of {}, so nothing was imported", name(&entry.key));
    let original = find_record(client, entry).await.with_context(failure)?;
    if original.is_none() && entry.leased == Leased::Unknown {
        bail!(Usage(format!(
            "neither the export nor this cluster's history shows whether {} had a lease; nothing was done\n\
             hint: export the keys again with this release, or add --without-leases to import them all as \
             permanent keys",
            name(&entry.key)
        )));
    }

    put.lease = original.and_then(|record| record.lease);
    let Some(lease) = put.lease else { return Ok(entry.leased == Leased::Unknown) };
    Ok(client.granted(lease).await.with_context(failure)?.is_some()
        && put.refresh(client).await.with_context(failure)?)
}

/// Finds the exported record in the cluster's history.
async fn find_record(client: &Client, entry: &Entry) -> Result<Option<Record>, CallError> {
    let Some(mut revision) = entry.modified else { return Ok(None) };
    let is_exported = |Record { stamp, .. }: &Record| {
        Some(stamp.modified) == entry.modified && Some(stamp.created) == entry.created
    };
    loop {
        match client.list(KeyRange::one(entry.key.clone())).at(revision).next().await {
            Ok(found) => return Ok(found.map(|found| found.record).filter(is_exported)),
            // The record may have been written long ago, and have outlasted the compaction.
            Err(CallError::Failed(Failure::Compacted { oldest })) if oldest > revision => revision = oldest,
            Err(CallError::Failed(Failure::Compacted { .. } | Failure::Future | Failure::Refused(_))) => {
                return Ok(None);
            }
            Err(error) => return Err(error),
        }
    }
}
