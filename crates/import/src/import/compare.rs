//! Implements `synod-gateway compare`, which verifies a migration. It compares the keys, values and
//! revisions of etcd and Synod at one revision, and then their leases.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use synod_admin::text::{escape, excerpt};
use synod_client::{Client, Consistency, KeyRange, LeaseId, List};
use synod_console::println;
use synod_gateway::api::etcdserverpb::KeyValue;
use synod_gateway::convert::{etcd_revision, key_value, parse_lease_id};
use synod_protocol::Cluster;
use tokio::time::{Instant, sleep};

use super::access::{AccessCheck, report_missing_users};
use super::attachments::Attachments;
use super::destination;
use super::leases::for_each;
use super::source::{self, Pages, range_of};
use crate::etcd_client::EtcdClient;

/// How long the comparison waits for a running import that lags behind etcd. For the keys, the wait
/// starts again whenever Synod's revision advances. For the leases, it applies once.
const MAX_IMPORT_LAG: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The result of a comparison of keys.
pub(super) struct Compared {
    pub(super) differences: u64,
    pub(super) attachments: Attachments,
}

/// Compares the two stores, and prints the differences. Returns true if there are none.
///
/// # Errors
/// If a store doesn't respond, or compacts the revision during the comparison. Unless
/// `with_authentication` is false, also if etcd requires credentials and Synod doesn't.
pub async fn compare(
    cluster: Cluster,
    source: &EtcdClient,
    prefix: Bytes,
    with_revisions: bool,
    with_authentication: bool,
) -> Result<bool> {
    let client = destination::connect(cluster);
    let keys = range_of(prefix);
    let at_etcd = async || {
        let header = source::header(source, &keys, 0).await;
        header
            .map(|header| header.revision)
            .context("cannot read the keys from etcd (it may require --cacert, --cert or --user)")
    };
    let at_synod = async || {
        let read = client.record("", Consistency::Linearizable).await;
        read.map(|read| read.value.revision).context("the request to Synod failed")
    };

    let wanted = at_etcd().await?;
    AccessCheck::pass(&client, source, &keys, !with_authentication).await?;

    // Give a running import time to reach etcd's current revision. Keep waiting for as long as
    // Synod's revision advances.
    let (mut in_synod, mut progress_at) = (at_synod().await?, Instant::now());
    while with_revisions && etcd_revision(in_synod) < wanted && progress_at.elapsed() < MAX_IMPORT_LAG {
        sleep(POLL_INTERVAL).await;
        let before = std::mem::replace(&mut in_synod, at_synod().await?);
        if in_synod > before {
            progress_at = Instant::now();
        }
    }

    // Read both stores at Synod's revision, if etcd has also been at that revision since the wait
    // began. Otherwise the stores aren't in step, so read each at its own newest revision.
    let newest = at_etcd().await?;
    let is_common = with_revisions && (wanted..=newest).contains(&etcd_revision(in_synod));
    let revision = if is_common { etcd_revision(in_synod) } else { newest };
    let list = client.list(keys.clone()).at(in_synod);
    let Compared { mut differences, attachments } =
        compare_keys(source, Pages::new(&keys, revision), list, with_revisions, |line| println!("{line}"))
            .await
            .with_context(|| format!("can't read all keys at revision {revision}"))?;
    let count = attachments.key_count();
    if with_revisions && !is_common {
        differences += 1;
        println!("revision: etcd is at {newest}, and Synod at {}", etcd_revision(in_synod));
    }

    let is_wanted = |lease: &LeaseId| keys == KeyRange::all() || attachments.has_keys(*lease);
    let (leases, mut differing) = compare_leases(&client, source, is_wanted).await?;

    // Leases can't be read at a revision. Check differing leases a second time, so that a lease
    // that was just granted or has just ended doesn't count as a difference.
    if !differing.is_empty() {
        sleep(MAX_IMPORT_LAG).await;
        differing = compare_leases(&client, source, |lease| differing.contains_key(lease)).await?.1;
    }
    differing.iter().for_each(|(lease, what)| println!("lease {lease}: {what}"));
    differences += differing.len() as u64;

    report_missing_users(&client, source).await;
    if differences > 0 {
        println!(
            "different: {differences} keys or leases differ; etcd has {count} keys at revision {revision}, and {leases} leases"
        );
    } else {
        let rest = if with_revisions { "" } else { "; revisions weren't compared" };
        println!("same: {count} keys at revision {revision}, and {leases} leases{rest}");
    }
    Ok(differences == 0)
}

/// Walks through etcd's `pages` and Synod's `list` in key order, and calls `report` for each key
/// that differs.
pub(super) async fn compare_keys(
    source: &EtcdClient,
    mut pages: Pages,
    mut list: List,
    with_revisions: bool,
    report: fn(&str),
) -> Result<Compared> {
    let mut compared = Compared { differences: 0, attachments: Attachments::default() };
    let mut differs = |key: &[u8], what: &str| {
        compared.differences += 1;
        report(&format!("{}: {what}", excerpt(&escape(key))));
    };

    let mut in_synod = list.next().await?.map(key_value);
    while let Some(page) = pages.next(source).await? {
        for in_etcd in page.kvs {
            compared.attachments.add(&in_etcd);
            while let Some(extra) = in_synod.take_if(|in_synod| in_synod.key < in_etcd.key) {
                differs(&extra.key, "only in Synod");
                in_synod = list.next().await?.map(key_value);
            }
            let Some(same) = in_synod.take_if(|in_synod| in_synod.key == in_etcd.key) else {
                differs(&in_etcd.key, "only in etcd");
                continue;
            };
            difference(&in_etcd, &same, with_revisions).inspect(|what| differs(&in_etcd.key, what));
            in_synod = list.next().await?.map(key_value);
        }
    }

    while let Some(extra) = in_synod {
        differs(&extra.key, "only in Synod");
        in_synod = list.next().await?.map(key_value);
    }
    Ok(compared)
}

/// Describes the differences between etcd's record of a key and Synod's, if there are any. Values
/// aren't shown, because they may be secret.
fn difference(in_etcd: &KeyValue, in_synod: &KeyValue, with_revisions: bool) -> Option<String> {
    let mut all = Vec::from_iter((in_etcd.value != in_synod.value).then(|| "the values differ".to_string()));
    if in_etcd.lease != in_synod.lease {
        let [in_etcd, in_synod] =
            [in_etcd, in_synod].map(|kv| parse_lease_id(kv.lease).map_or("none".into(), |id| id.to_string()));
        all.push(format!("lease {in_etcd} in etcd, {in_synod} in Synod"));
    }

    for (name, in_etcd, in_synod) in [
        ("create revision", in_etcd.create_revision, in_synod.create_revision),
        ("mod revision", in_etcd.mod_revision, in_synod.mod_revision),
        ("version", in_etcd.version, in_synod.version),
    ] {
        if with_revisions && in_etcd != in_synod {
            all.push(format!("{name} {in_etcd} in etcd, {in_synod} in Synod"));
        }
    }
    (!all.is_empty()).then(|| all.join("; "))
}

/// Compares the leases that `is_wanted` selects. Returns how many of them exist in etcd, and a
/// description of each lease that differs.
async fn compare_leases(
    client: &Client,
    source: &EtcdClient,
    is_wanted: impl Fn(&LeaseId) -> bool,
) -> Result<(usize, BTreeMap<LeaseId, String>)> {
    let in_synod = BTreeMap::from_iter(
        client.leases().await?.iter().map(|info| (info.lease, Duration::from_millis(info.ttl_ms))),
    );
    let mut all: BTreeSet<LeaseId> = source::leases(source).await.context("cannot list etcd's leases")?;
    all.extend(in_synod.keys());
    all.retain(is_wanted);

    let ask = |lease| async move { Ok((lease, source::life(source, lease).await?)) };
    let lives = for_each(Vec::from_iter(all), ask).await?;

    let differing = lives.iter().filter_map(|(lease, life)| {
        let what = match (life.map(|life| life.ttl), in_synod.get(lease)) {
            (Some(in_etcd), Some(in_synod)) if in_etcd != *in_synod => {
                format!("time to live {in_etcd:?} in etcd, {in_synod:?} in Synod")
            }
            (Some(_), None) => "only in etcd".into(),
            (None, Some(_)) => "only in Synod".into(),
            (Some(_), Some(_)) | (None, None) => return None,
        };
        Some((*lease, what))
    });
    Ok((lives.iter().filter(|(_, life)| life.is_some()).count(), differing.collect()))
}
