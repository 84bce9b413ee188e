//! Implements etcd's `--quota-backend-bytes`. In etcd, each member enforces its own flag, but in
//! Synod the whole cluster shares one storage quota. Each member therefore publishes its flag in
//! the member list. This module sets the quota when all voting members specify the same value. A
//! member that starts with a changed flag also sets the quota by itself, in `serving`.

use std::collections::BTreeSet;

use synod_admin::ScopedCluster;
use synod_client::{CallError, Client, Options};
use synod_gateway::member_list::MemberList;
use tracing::{info, warn};

fn describe(bytes: u64) -> String {
    if bytes == 0 { "none".into() } else { bytes.to_string() }
}

/// The distinct values of the voters' `--quota-backend-bytes`. The set contains `None` if a voter
/// doesn't have the flag.
pub(super) fn named(list: &MemberList) -> BTreeSet<Option<u64>> {
    list.voters().map(|member| member.quota_bytes).collect()
}

/// Does nothing if the voters' flags match the `current` quota. Otherwise, sets the quota if all
/// voters specify the same value, or logs a warning if they don't.
pub(super) async fn reconcile(
    cluster: &ScopedCluster,
    list: &MemberList,
    current: u64,
) -> Result<(), CallError> {
    let named = named(list);
    if named.iter().all(|bytes| bytes.unwrap_or(0) == current) {
        return Ok(());
    }

    if let Some(bytes) = list.agreed_quota() {
        let client = Client::connect(cluster.to_cluster(), Options::default());
        client.limit_total_bytes(bytes).await?;
        client.close().await?;
        info!(quota = %describe(bytes), "set the storage quota from --quota-backend-bytes");
    } else {
        let all =
            Vec::from_iter(named.iter().map(|bytes| bytes.map_or("nothing".into(), describe))).join(" and ");
        warn!(
            quota = %describe(current),
            flags = %all,
            "keeping the storage quota, because the members' --quota-backend-bytes differ"
        );
    }
    Ok(())
}
