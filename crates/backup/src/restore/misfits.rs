//! Finds the parts of a backup that exceed the new cluster's limits: long keys and values, and too
//! many users, roles or leases. They are reported before they are sent to the cluster.

use std::io;

use bytes::Bytes;
use synod_admin::text::{escape, excerpt};
use synod_client::{CallError, Client};
use synod_protocol::cluster::Limits;
use synod_protocol::command::{Operation, Record};
use synod_protocol::rights::{Rights, RightsChange};
use synod_protocol::wire;
use synod_store::{BackupError, MAX_LEASES, MAX_RIGHTS_BYTES};

use super::RestoreError;

/// The maximum number of keys that are reported individually.
const MAX_NAMED: usize = 20;
/// An upper bound on the bytes that a restore adds to the encoded users and roles, by generating a
/// new key for signing authentication tokens.
const SEAL_BYTES: usize = 100;
/// An upper bound on the bytes that a restore adds to each encoded user. The restore invalidates
/// old tokens by increasing the user's `since` counter, whose encoding may get longer.
const USER_BYTES: usize = 8;

/// Tracks the records that exceed the limits. `longest_key` and `longest_value` are the maxima
/// among those records only.
pub(super) struct Misfits {
    limits: Limits,
    count: usize,
    longest_key: u64,
    longest_value: u64,
}

impl Misfits {
    pub(super) fn new(limits: &Limits) -> Misfits {
        Misfits { limits: *limits, count: 0, longest_key: 0, longest_value: 0 }
    }

    /// Raises the limit on the size of a value to `value_bytes`, unless the limit is already
    /// higher.
    pub(super) fn allow(&mut self, value_bytes: u64) {
        self.limits = self.limits.raised_to(value_bytes);
    }

    /// Fetches the cluster's current limit on the size of a value, because an operator may have
    /// raised it. To save requests, this happens only if a value in `records` exceeds the known
    /// limit, and no earlier value has exceeded it.
    pub(super) async fn look_up_limit(
        &mut self,
        client: &Client,
        records: &[(Bytes, Record)],
    ) -> Result<(), CallError> {
        let limit = self.limits.value_bytes;
        if self.longest_value <= limit && records.iter().any(|(_, record)| record.value.len() as u64 > limit)
        {
            self.allow(client.value_limit().await?);
        }
        Ok(())
    }

    /// Counts the `records` that exceed the limits, and reports the first few by name.
    pub(super) fn name(&mut self, records: &[(Bytes, Record)], mut report: impl FnMut(&str)) {
        for (key, record) in records {
            let key_bytes = key.len() as u64;
            let value_bytes = record.value.len() as u64;
            if key_bytes <= self.limits.key_bytes && value_bytes <= self.limits.value_bytes {
                continue;
            }

            self.longest_key = self.longest_key.max(key_bytes);
            self.longest_value = self.longest_value.max(value_bytes);
            self.count += 1;

            if self.count <= MAX_NAMED {
                let key = excerpt(&escape(key));
                report(&format!("too long: {key} has {key_bytes} bytes, and its value {value_bytes} bytes"));
            } else if self.count == MAX_NAMED + 1 {
                report("more keys or values are too long");
            }
        }
    }

    /// Fails if any record was too long, or if `rights` or the number of `leases` exceed the
    /// limits.
    pub(super) fn check(&self, rights: &Rights, leases: usize) -> Result<(), RestoreError> {
        let Limits { key_bytes, value_bytes, .. } = self.limits;
        for (what, found, limit) in
            [("key", self.longest_key, key_bytes), ("value", self.longest_value, value_bytes)]
        {
            if found > limit {
                return Err(RestoreError::TooLong { what, found, limit });
            }
        }

        let bytes = wire::encode_opaque(&RightsChange::Restore(rights.clone())).len();
        // Only the size of the command is checked, so zeros stand in for its content.
        let change = &vec![0; bytes + SEAL_BYTES + USER_BYTES * rights.users.len()][..];
        let text = if wire::encode_opaque(rights).len() > MAX_RIGHTS_BYTES {
            format!(
                "the backup's users and roles take {bytes} bytes, but a cluster can hold only {MAX_RIGHTS_BYTES} bytes; remove some of them"
            )
        } else if (Operation::Rights { change }).check(&self.limits).is_err() {
            format!(
                "the backup's users and roles take {bytes} bytes; form a cluster whose `value_bytes` in [limits] is at least that large"
            )
        } else if leases as u64 > MAX_LEASES.get() {
            format!(
                "the backup has {leases} leases, but a cluster can hold only {}; add --without-leases",
                MAX_LEASES.get()
            )
        } else {
            return Ok(());
        };
        Err(RestoreError::Unusable { error: BackupError::Io(io::Error::other(text)).into() })
    }
}
