//! Implements etcd's `--max-request-bytes` for a cluster that is already formed. In Synod, the flag
//! sets the limit on a value's size, and the whole cluster shares one limit. Each member therefore
//! publishes its flag in the member list. The limit is raised once all voting members specify the
//! same value.

use std::collections::BTreeSet;
use std::convert::Infallible;

use synod_client::{CallError, Client, Options};
use synod_gateway::member_list::{MemberList, REQUEST_TIMEOUT};
use synod_protocol::{AcceptorId, ClusterVersion, MAX_VALUE_BYTES};
use tokio::time::sleep;
use tracing::{info, warn};

use super::flags::Flags;
use super::home::Home;
use super::plan;
use super::roles::{MemberRoles, POLL_INTERVAL};

/// The limit that the flags request, if it is higher than the limit with which the cluster was
/// formed.
pub(super) fn wanted(flags: &Flags, home: &Home) -> Option<u64> {
    let bytes = plan::value_bytes(flags);
    (flags.max_request_bytes.is_some() && bytes > home.record.value_bytes).then_some(bytes)
}

/// Warns if `--max-request-bytes` is too high or too low to take effect, regardless of the other
/// members' flags.
pub(super) fn warn_of_flag(flags: &Flags, home: &Home) {
    let Some(named) = flags.max_request_bytes else { return };
    let formed = home.record.value_bytes;
    if named as u64 > MAX_VALUE_BYTES {
        warn!(
            limit_bytes = MAX_VALUE_BYTES,
            "--max-request-bytes exceeds the highest supported value size limit; using that limit instead"
        );
    } else if formed > named as u64 {
        warn!(
            limit_bytes = formed,
            "ignoring --max-request-bytes, because the cluster's value size limit cannot be lowered"
        );
    }
}

/// The distinct limits that the voters request. The set contains `None` if a voter requests no
/// increase.
fn named(list: &MemberList) -> BTreeSet<Option<u64>> {
    list.voters().map(|member| member.request_bytes).collect()
}

/// The limit that all voters request, if they agree.
fn agreed(named: &BTreeSet<Option<u64>>) -> Option<u64> {
    if named.len() == 1 { *named.first()? } else { None }
}

/// Raises the limit if all voters agree on it. A member normally calls this before it serves, so
/// the new limit is in effect as soon as a rolling restart has ended.
pub(super) async fn raise_if_agreed(roles: &MemberRoles, client: &Client) {
    if let Some(bytes) = agreed(&named(&roles.registry.list())) {
        // After a failure, `follow` tries again.
        let _ = client.raise_value_limit(bytes).await;
    }
}

/// Keeps the limit consistent with the voters' flags, as those flags and the set of voters change.
pub(super) async fn follow(roles: &MemberRoles) -> Infallible {
    let mut changes = roles.registry.subscribe();
    let mut reconciled = BTreeSet::new();
    let mut has_warned = false;
    loop {
        // Members that start together publish their flags one by one. Pause, so that the flags
        // aren't compared while only some of them are published.
        sleep(POLL_INTERVAL).await;
        let named = named(&changes.borrow_and_update().list);
        if named == reconciled || named.iter().all(Option::is_none) {
            changes.changed().await.expect("this holds the registry");
        } else if awaits_upgrade(roles).await {
            if !has_warned {
                warn!(
                    hint = "run `synod admin upgrade`",
                    "a higher --max-request-bytes takes effect only at cluster version 6"
                );
            }
            has_warned = true;
        } else if reconcile(roles, &named).await.is_ok() {
            reconciled = named;
        }
    }
}

/// Whether this member's acceptor reports a cluster version below 6. Raising the limit requires
/// version 6.
async fn awaits_upgrade(roles: &MemberRoles) -> bool {
    let own = AcceptorId(roles.home.record.number).into();
    let report = async { roles.registry.file().connect(own, REQUEST_TIMEOUT).await?.versions().await };
    report.await.ok().and_then(|report| report.known).is_some_and(|known| known < ClusterVersion::V6)
}

/// Raises the limit if all voters request the same higher value. Warns if a requested limit can't
/// take effect.
async fn reconcile(roles: &MemberRoles, named: &BTreeSet<Option<u64>>) -> Result<(), CallError> {
    let client = Client::connect(roles.server.own_cluster().to_cluster(), Options::default());
    let current = client.value_limit().await?;
    let highest = named.last().copied().flatten().unwrap_or(current);

    if highest < current {
        warn!(
            limit_bytes = current,
            "ignoring --max-request-bytes, because the cluster's value size limit cannot be lowered"
        );
    } else if let Some(bytes) = agreed(named) {
        if bytes > current {
            client.raise_value_limit(bytes).await?;
        }
        info!(limit_bytes = bytes, "all members agree on the value size limit in --max-request-bytes");
    } else if highest > current {
        let list = roles.registry.list();
        let others = list.voters().filter(|member| member.request_bytes != Some(highest));
        let names = Vec::from_iter(others.map(|member| member.name.as_str())).join(", ");
        warn!(
            limit_bytes = current,
            requested_bytes = highest,
            members = %names,
            "keeping the value size limit until these members restart with the same --max-request-bytes"
        );
    }
    client.close().await.map(drop)
}
