//! `--quota-backend-bytes`. Each of etcd's members obeys its own flag, but here the quota is one
//! replicated value. So members publish their flags in the list, and what all of them name is set.

use std::collections::BTreeSet;

use synod_client::{CallError, Client, Options};
use synod_operator::ScopedCluster;
use tracing::{info, warn};

use crate::member_list::MemberList;

fn describe(bytes: u64) -> String {
    if bytes == 0 { "none".into() } else { bytes.to_string() }
}

/// What the voters' flags name; `None` for those that name nothing.
pub(super) fn named(list: &MemberList) -> BTreeSet<Option<u64>> {
    list.voters().map(|member| member.quota_bytes).collect()
}

/// Sets the quota if all name the same, or else says which one is `in_force`.
pub(super) async fn reconcile(
    cluster: &ScopedCluster,
    list: &MemberList,
    in_force: u64,
) -> Result<(), CallError> {
    let named = named(list);
    if named.iter().all(|bytes| bytes.unwrap_or(0) == in_force) {
        return Ok(());
    }

    if let Some(bytes) = list.agreed_quota() {
        let client = Client::connect(cluster.to_cluster(), Options::default());
        client.limit_total_bytes(bytes).await?;
        client.close().await?;
        info!("the quota is {}, as all members' --quota-backend-bytes say", describe(bytes));
    } else {
        let all =
            Vec::from_iter(named.iter().map(|bytes| bytes.map_or("nothing".into(), describe))).join(" and ");
        warn!(
            "the quota in force is {}, while the members' --quota-backend-bytes say {all}",
            describe(in_force)
        );
    }
    Ok(())
}
