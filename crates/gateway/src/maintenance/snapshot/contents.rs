//! Builds the buckets (bbolt's tables) of a snapshot file, except the bucket of keys. These are
//! etcd's buckets for leases, users, roles and metadata, and one bucket that only Synod reads.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use synod_admin::snapshot::{GatewayFacts, StateAtSlot};
use synod_client::Consistency;
use synod_client::rights::{EtcdPassword, Rights, Secret};
use synod_protocol::{LeaseId, Revision, wire};
use tracing::warn;

use crate::api::authpb::{Role, User, UserAddOptions};
use crate::api::leasepb;
use crate::authentication::password::is_bcrypt;
use crate::context::CallContext;
use crate::convert::{etcd_lease_id, etcd_revision, permission};
use crate::maintenance::bbolt::Entry;

/// The maximum number of users that one log message names.
const MAX_LOGGED_USERS: usize = 100;

/// The contents of a snapshot file other than its keys.
pub(super) struct Contents {
    pub(super) revision: Revision,
    pub(super) buckets: Vec<(&'static str, Vec<Entry>)>,
}

impl Contents {
    pub(super) fn of(ctx: &CallContext, state: StateAtSlot, consistency: Consistency) -> Contents {
        let StateAtSlot {
            cluster,
            slot,
            revision,
            leases,
            rights,
            etcd_passwords,
            quota_bytes,
            raised_value_bytes,
            lineage,
        } = state;

        let rights = Rights { seal: None, ..rights };
        let [auth, roles, users] = auth_buckets(bcrypt_hashes(ctx, &rights, etcd_passwords), rights.clone());

        // etcd's bucket stores a lease's TTL in whole seconds. If that would round a TTL, Synod's
        // bucket also records the exact value.
        let odd_ttls = leases.iter().filter(|(_, ttl_ms)| *ttl_ms % 1_000 != 0);
        let facts = GatewayFacts {
            revision,
            slot,
            cluster,
            lineage: lineage.map(|lineage| wire::encode_opaque(&lineage).into()),
            is_stale: consistency == Consistency::Stale,
            quota_bytes,
            odd_ttls: odd_ttls.map(|(lease, ttl_ms)| (*lease, *ttl_ms)).collect(),
            rights,
        };
        if facts.is_stale {
            warn!(
                revision = etcd_revision(revision),
                "serving a snapshot that may lack acknowledged writes, because neither a leader nor a \
                 quorum is reachable"
            );
        }

        let mut synod_entries: Vec<Entry> = vec![(GatewayFacts::KEY.into(), wire::encode_opaque(&facts))];
        if raised_value_bytes > 0 {
            let bytes = Bytes::copy_from_slice(&raised_value_bytes.to_be_bytes());
            synod_entries.push((GatewayFacts::RAISED_LIMIT_KEY.into(), bytes));
        }
        if !facts.rights.retired.is_empty() {
            let names = wire::encode_opaque(&Vec::from_iter(facts.rights.retired.iter()));
            synod_entries.push((GatewayFacts::RETIRED_NAMES_KEY.into(), names));
        }

        let compacted = Bytes::copy_from_slice(&revision_key(etcd_revision(revision), 0));
        let meta = ["finishedCompactRev", "scheduledCompactRev"].map(|name| (name.into(), compacted.clone()));
        let buckets = vec![
            ("alarm", Vec::new()),
            ("auth", auth),
            ("authRoles", roles),
            ("authUsers", users),
            // This bucket must not get the `clusterVersion` entry that etcd writes. From that
            // entry, Synod's restore would conclude that etcd has run on the file, and that the
            // data in Synod's own bucket is outdated.
            ("cluster", Vec::new()),
            ("lease", leases.into_iter().map(lease_entry).collect()),
            ("members", Vec::new()),
            ("members_removed", Vec::new()),
            ("meta", meta.into()),
            (GatewayFacts::BUCKET, synod_entries),
        ];
        Contents { revision, buckets }
    }

    /// Returns the memory that the buckets need. Each entry counts twice, because it is also copied
    /// into a page of the file.
    pub(super) fn memory_bytes(&self) -> usize {
        let entries = self.buckets.iter().flat_map(|(_, entries)| entries);
        entries.map(|(key, value)| 2 * (size_of::<Entry>() + key.len() + value.len())).sum()
    }
}

/// Returns the key under which etcd's backend stores a change. The key consists of the revision,
/// and the change's `number` within that revision.
pub(super) fn revision_key(revision: i64, number: i64) -> [u8; 17] {
    let mut name = [b'_'; 17];
    name[..8].copy_from_slice(&revision.to_be_bytes());
    name[9..].copy_from_slice(&number.to_be_bytes());
    name
}

fn lease_entry((lease, ttl_ms): (LeaseId, u64)) -> Entry {
    let id = etcd_lease_id(Some(lease));
    let lease = leasepb::Lease { id, ttl: ttl_ms.div_ceil(1_000).cast_signed(), remaining_ttl: 0 };
    (Bytes::copy_from_slice(&id.to_be_bytes()), lease.encode_to_vec().into())
}

/// Returns each user's bcrypt hash, which is the only kind of password hash that etcd can verify.
/// Logs the users who have a password but no such hash.
fn bcrypt_hashes(ctx: &CallContext, rights: &Rights, stored: Vec<EtcdPassword>) -> BTreeMap<String, Secret> {
    let stored = BTreeMap::from_iter(stored.into_iter().map(|EtcdPassword { id, hash }| (id, hash)));
    let mut hashes = BTreeMap::new();
    let mut lacking = Vec::new();
    for (name, user) in &rights.users {
        let Some(synod_hash) = &user.password else { continue };
        let etcd_hash = stored.get(&EtcdPassword::id_of(synod_hash)).cloned();
        match etcd_hash.filter(is_bcrypt).or_else(|| ctx.logins.bcrypt_cache().get(name, synod_hash)) {
            Some(hash) => drop(hashes.insert(name.clone(), hash)),
            None => lacking.push(name),
        }
    }

    if !lacking.is_empty() {
        warn!(
            count = lacking.len(),
            users = ?&lacking[..lacking.len().min(MAX_LOGGED_USERS)],
            hint = "from cluster version 5 on, a password is included once it has been set or used",
            "some passwords in this snapshot are stored only in Synod's format, and would be lost if the \
             snapshot were restored into etcd"
        );
    }
    hashes
}

/// Returns the entries of the buckets `auth`, `authRoles` and `authUsers`.
fn auth_buckets(mut hashes: BTreeMap<String, Secret>, rights: Rights) -> [Vec<Entry>; 3] {
    let auth = vec![
        ("authEnabled".into(), vec![u8::from(rights.login)].into()),
        ("authRevision".into(), (rights.changes + 1).to_be_bytes().to_vec().into()),
    ];
    let roles = rights.roles.into_iter().map(|(name, grants)| {
        let key_permission = grants.iter().map(|(keys, access)| permission(keys, *access)).collect();
        (name.clone().into(), Role { name: name.into(), key_permission }.encode_to_vec().into())
    });
    let users = rights.users.into_iter().map(|(name, user)| {
        let options = Some(UserAddOptions { no_password: user.password.is_none() });
        let password = hashes.remove(&name).unwrap_or_default().0.into();
        let (name, roles) = (Bytes::from(name), user.roles.into_iter().collect());
        (name.clone(), User { name, password, roles, options }.encode_to_vec().into())
    });
    [auth, roles.collect(), users.collect()]
}
