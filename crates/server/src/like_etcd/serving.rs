//! The last phase of a start in etcd mode. The member takes these steps, and retries each until it
//! succeeds:
//!
//! 1. If it has just joined, and wasn't added with `--learner`, it asks to be *admitted*, which
//!    makes it a voting member.
//! 2. It waits until it is healthy and has caught up.
//! 3. It opens its client ports, and *publishes* their URLs in the member list.
//!
//! If step 2 takes longer than `LEADER_WAIT`, the ports open anyway. The member still reports
//! readiness only after step 2.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use synod_client::{CallError, Client, Consistency, Options};
use synod_gateway::Server as Gateway;
use synod_gateway::member_list::{
    Change, ChangeError, Entry, MemberList, REQUEST_TIMEOUT, Registry, SILENCE_TIMEOUT, change,
};
use synod_protocol::transport::timeouts::JOIN_RETRY;
use synod_protocol::{LearnerId, Slot};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::client_ports::ClientPorts;
use super::config::MemberConfig;
use super::home::{CLUSTER_FILE, Home};
use super::roles::{MemberRoles, POLL_INTERVAL};
use super::{plan, quota, request_size};
use crate::composition::announce;
use crate::wait::{Wait, Waiting};

/// The longest time for which the client ports stay closed while the member waits for a leader, and
/// for its own roles to catch up. They are kept closed because many programs regard an open port as
/// a sign of readiness.
const LEADER_WAIT: Duration = Duration::from_secs(5);

/// Warns about settings whose effect depends on the data in the member's directory `home`.
pub(super) fn warn_of_flags(config: &MemberConfig, home: &Home) {
    if config.forces_new_cluster() && home.record.known.list.members.len() > 1 && !home.is_formed() {
        warn!(
            hint = "check that the data directory is mounted",
            "ignoring --force-new-cluster, because the data directory contains no cluster data"
        );
    }

    if config.awaits_restore && !home.is_formed() {
        let hint = format!("run `synod --cluster {} restore BACKUP`", home.path.join(CLUSTER_FILE).display());
        warn!(%hint, "the new cluster will serve no requests until it is restored");
    }

    if home.is_legacy && config.compaction.is_some() {
        warn!(
            "ignoring --auto-compaction-retention, because release 0.1.1 created this data directory; the \
             setting history_bytes limits the history instead"
        );
    }

    request_size::warn_of_flag(&config.flags, home);
}

/// Starts the learner, and serves clients. Returns only if the gateway's ports can't be opened.
pub(super) async fn serve(
    config: &MemberConfig,
    ports: &ClientPorts,
    roles: &MemberRoles,
) -> Result<Infallible> {
    roles.start_role(LearnerId);

    // `loaded` runs here only for its side effect: it extends the service manager's startup timeout
    // while the roles read their data.
    let upkeep = async { tokio::join!(biased; roles.follow(), roles.server.roles().loaded()).0 };
    tokio::select! {
        biased;
        never = upkeep => Ok(never),
        failed = serve_clients(config, ports, roles) => failed,
    }
}

async fn serve_clients(
    config: &MemberConfig,
    ports: &ClientPorts,
    roles: &MemberRoles,
) -> Result<Infallible> {
    let MemberRoles { server, home, registry, .. } = roles;
    let quota_bytes = config.flags.quota_backend_bytes.map(|_| config.quota_bytes);
    let request_bytes = request_size::wanted(&config.flags, home);
    let mut own = Entry {
        name: plan::name(&config.flags).into(),
        quota_bytes,
        request_bytes,
        ..home.record.own().clone()
    };

    // A member that was added without `--learner` doesn't vote yet, and requests its own admission.
    if !own.is_admitted && !own.is_learner {
        retry_change(registry, &Change::Publish(own.clone())).await;
        retry_change(registry, &Change::Admit(own.id)).await;
        info!("this member is now a voting member");
    }

    let client = Client::connect(server.own_cluster().to_cluster(), Options { deadline: REQUEST_TIMEOUT })
        .leaving_idle_sessions();
    let mut served = Box::pin(wait_until_served(config, roles, &client));
    let is_served = timeout(LEADER_WAIT, &mut served).await.is_ok();

    let gateway = ports.open(config, server, Arc::clone(registry)).await?;
    own.publish(&gateway.card());
    registry.learn_from([gateway.card()].into_iter());
    let publish = Change::Publish(own);
    // Publish before accepting clients, so that the first client finds this member's URLs in the
    // list. If the cluster isn't available yet, `become_ready` publishes them later.
    let is_published =
        is_served && timeout(LEADER_WAIT, change(registry, &publish)).await.is_ok_and(|it| it.is_ok());
    if is_published {
        // After a timeout, the limit is raised later, while clients are being served.
        let _ = timeout(LEADER_WAIT, request_size::raise_if_agreed(roles, &client)).await;
    }

    let start = async {
        if !is_served {
            served.await;
        }
        become_ready(registry, gateway, (!is_published).then_some(&publish)).await;
        match config.compaction {
            Some(compaction) if !home.is_legacy => {
                tokio::join!(biased; follow_limits(roles), compaction.run(&client, gateway)).0
            }
            Some(_) | None => {
                // Without compaction, the client isn't needed any more. Close it, rather than let
                // its session expire.
                let _ = client.close().await;
                follow_limits(roles).await
            }
        }
    };
    tokio::select! {
        biased;
        never = gateway.serve() => Ok(never),
        never = start => Ok(never),
    }
}

async fn follow_limits(roles: &MemberRoles) -> Infallible {
    tokio::join!(biased; follow_quota(roles), request_size::follow(roles)).0
}

/// Keeps the storage quota consistent with the voters' flags, as those flags and the set of voters
/// change.
async fn follow_quota(roles: &MemberRoles) -> Infallible {
    let mut changes = roles.registry.subscribe();
    let mut reconciled = None;
    loop {
        // Members that start together publish their flags one by one. Pause, so that the flags
        // aren't compared while only some of them are published.
        sleep(POLL_INTERVAL).await;
        let list = changes.borrow_and_update().list.clone();
        let named = quota::named(&list);
        if reconciled.as_ref() == Some(&named) {
            changes.changed().await.expect("this holds the registry");
        } else if reconcile_quota(roles, &list).await {
            reconciled = Some(named);
        }
    }
}

/// Compares the current quota with the voters' flags, and sets it if they agree. Returns false if
/// this must be retried.
async fn reconcile_quota(roles: &MemberRoles, list: &MemberList) -> bool {
    let Some(learner) = roles.own().learner().await else { return false };
    let current_quota = learner.total.map_or(0, |quota| quota.most_bytes);
    quota::reconcile(roles.server.own_cluster(), list, current_quota).await.is_ok()
}

/// Waits until this member is healthy, and has the slots up to `slot` on its own disks. A non-voter
/// doesn't wait.
async fn wait_until_reliable(roles: &MemberRoles, slot: Slot) {
    let mut waiting = Waiting::begin();
    while roles.registry.own().is_some_and(|own| own.is_admitted)
        && let Some(why) = roles.own().why_unready(slot).await
    {
        synod_console::still_starting();
        waiting.pause(Wait::Unhealthy(why)).await;
    }
}

/// Waits until the cluster has a leader and answers a linearizable read. Then waits until this
/// member is healthy and has caught up.
///
/// In between, sets the storage quota to this member's `--quota-backend-bytes`. It does so if the
/// flag has changed since the last start, or if all voters have the same value.
async fn wait_until_served(config: &MemberConfig, roles: &MemberRoles, client: &Client) {
    let mut waiting = Waiting::begin();
    let slot = loop {
        if roles.registry.has_leader().await
            && let Ok(read) = client.record("", Consistency::Linearizable).await
        {
            break read.slot;
        }
        waiting.pause(Wait::NoLeader).await;
    };

    // Set the quota before waiting for this member's health. The client ports may be open already,
    // and clients' writes shouldn't be subject to the old quota.
    let bytes = config.quota_bytes;
    if roles.home.record.quota_bytes != bytes {
        while let Err(error) = client.limit_total_bytes(bytes).await {
            waiting.pause(Wait::Quota(error.to_string())).await;
        }
        // If this write fails, the next start sets the quota again.
        let _ = roles.update(|record| record.quota_bytes = bytes).await;
    } else if config.flags.quota_backend_bytes.is_some() {
        while let Err(error) = apply_agreed_quota(roles, client, bytes, slot).await {
            waiting.pause(Wait::Quota(error.to_string())).await;
        }
    }
    roles.registry.mark_quota_applied();

    wait_until_reliable(roles, slot).await;
}

/// Sets the quota to `bytes`, if all other voters specify that value too. Does nothing if this
/// member's learner already has that quota, and is up to date (it has applied `slot`).
async fn apply_agreed_quota(
    roles: &MemberRoles,
    client: &Client,
    bytes: u64,
    slot: Slot,
) -> Result<(), CallError> {
    if let Some(learner) = roles.own().learner().await
        && learner.applied >= slot
        && learner.total.map_or(0, |quota| quota.most_bytes) == bytes
    {
        return Ok(());
    }

    // Refresh the list, which may have changed while this member was down. This member may not have
    // published its own flag yet, so compare only the other voters' flags.
    roles.registry.catch_up().await;
    let list = roles.registry.list();
    let own = roles.home.record.own().number;
    if list.voters().all(|voter| voter.number == own || voter.quota_bytes == Some(bytes)) {
        client.limit_total_bytes(bytes).await?;
        info!(quota = bytes, "set the storage quota from --quota-backend-bytes");
    }
    Ok(())
}

/// Reports readiness once the gateway sees a leader. If this member's entry isn't published yet,
/// `unpublished` is the change that publishes it, and this function retries that change.
async fn become_ready(registry: &Registry, gateway: &Gateway, mut unpublished: Option<&Change>) {
    if let Some(publish) = unpublished.take_if(|_| registry.known().is_replicated) {
        retry_change(registry, publish).await;
    }
    let mut waiting = Waiting::begin();
    while !gateway.has_leader() {
        waiting.pause(Wait::NoLeader).await;
    }
    announce(Some(gateway));

    // A cluster from release 0.1.1 can't store the entry until its cluster version is raised. The
    // member is ready without that, and keeps trying here.
    while let Some(publish) = unpublished
        && change(registry, publish).await.is_err()
    {
        sleep(POLL_INTERVAL).await;
    }
}

/// Repeats a change of this member's own entry until it succeeds.
async fn retry_change(registry: &Registry, wanted: &Change) {
    let mut waiting = Waiting::begin();
    loop {
        let began = Instant::now();
        match change(registry, wanted).await {
            Ok(_) => return,
            Err(ChangeError::TimedOut) => waiting.pause(Wait::Unrecorded).await,
            Err(error) => {
                // The leader makes only one membership change at a time, so pause to let other
                // changes proceed. An attempt that failed before `SILENCE_TIMEOUT` has left no
                // request at the leader, and needs no pause.
                if began.elapsed() >= SILENCE_TIMEOUT {
                    sleep(JOIN_RETRY).await;
                }
                waiting.pause(Wait::Unadmitted(error.to_string())).await;
            }
        }
    }
}
