//! Applies a change of the member list to the cluster, as one reconfiguration.
//!
//! A roster is *settled* once a quorum of its acceptors has recorded it. A loop reads the settled
//! roster, computes the next roster from it, and asks the leader for that roster. The loop repeats
//! until the settled roster contains the change. Each round starts from the cluster's state, so the
//! loop can be cancelled at any point. If a concurrent change wins, the next round validates this
//! change again.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use synod_admin::membership::{LastHistory, wait_for_backfill};
use synod_client::{CallError, Client, Options};
use synod_link::host;
use synod_protocol::cluster::{Protection, is_loopback};
use synod_protocol::message::{FormStep, Formation, ReconfigReply, ReconfigRequest, Status};
use synod_protocol::quorum::QuorumSystem;
use synod_protocol::{AcceptorId, ClusterVersion, DiskId, LearnerId, NodeId, Roster, Rosters, Slot};
use tokio::time::{Instant, sleep, timeout};

use super::list::{Change, ChangeError, Entry, MemberList, precondition};
use super::registry::{ACCEPTOR_TIMEOUT, REPLY_TIMEOUT, Registry, is_quorum, pause_since};

/// The timeout of a request to the cluster. etcd's timeout is also 7 seconds.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);
/// The maximum number of chosen slots by which a new member's learner may lag when the member is
/// promoted to a voter.
const MAX_LAG_SLOTS: u64 = 1_000;
/// How long the leader may fail to reach a new acceptor before the change fails. Other changes are
/// blocked during this time.
pub const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a removal waits while another member is still copying history from the member that is
/// to be removed. The removal then fails. This is less than the 5 seconds after which etcdctl gives
/// up.
const BACKFILL_TIMEOUT: Duration = Duration::from_secs(3);
/// How many sequential round trips to a quorum one change needs, including its checks. If disks are
/// slow, the timeout is extended by their delay for each round trip.
const REPLIES_PER_CHANGE: u32 = 8;

fn not_in_sync() -> ChangeError {
    precondition("can only promote a learner member which is in sync with leader")
}

/// Applies `change`, and returns the resulting list once a quorum has recorded it. After a timeout,
/// the change may still take effect.
pub async fn change(registry: &Registry, change: &Change) -> Result<MemberList, ChangeError> {
    let mut silent_since = None;
    let work = Box::pin(apply_change(registry, change, &mut silent_since));
    match registry.within(REQUEST_TIMEOUT, REPLIES_PER_CHANGE, work).await {
        Some(result) => result,
        None if silent_since.is_some() => Err(not_in_sync()),
        None => Err(ChangeError::TimedOut),
    }
}

/// Tells all roles that the member `id` has moved to `peer_urls`. The roles must know this before
/// the list changes, because the quorum for that change may need the moved member's vote.
///
/// Does nothing if the list already has one of these URLs, if no member of this cluster answers at
/// the first of them, or if a member still answers at the listed URL.
pub async fn reach_moved(registry: &Registry, id: u64, peer_urls: &[String]) {
    let list = registry.list();
    let Some(listed) = list.by_id(id) else { return };
    let places = Entry { peer_urls: peer_urls.into(), separate: None, ..listed.clone() }.roles();
    if list.at(peer_urls).next().is_some()
        || !registry.answers_at(&places[0].1).await
        || registry.answers_at(&listed.roles()[0].1).await
    {
        return;
    }

    registry.expect_at(&places);
    let places = &places;

    let notify = |(node, address): (NodeId, String)| async move {
        registry
            .file()
            .with_node(node, &address)
            .connect(node, ACCEPTOR_TIMEOUT)
            .await?
            .expect_at(places)
            .await
    };
    // A role that can't be reached learns the address from the next roster.
    join_all(registry.addresses().into_iter().map(notify)).await;
}

async fn apply_change(
    registry: &Registry,
    change: &Change,
    silent_since: &mut Option<Instant>,
) -> Result<MemberList, ChangeError> {
    // If no quorum answers, the missing vote may be that of the member that has moved, so look for
    // it at its new URL. The roles may already have found it there. But the registry makes its own
    // connections, and doesn't know that address yet.
    if let Change::Update { id, peer_urls } = change
        && timeout(REPLY_TIMEOUT, registry.settled()).await.is_err()
    {
        reach_moved(registry, *id, peer_urls).await;
    }

    if !registry.known().is_replicated {
        check_version(registry).await?;
    }

    let mut rosters = registry.settled().await;
    let mut has_asked = false;
    loop {
        let replicated = MemberList::of(&rosters.now);
        let list = replicated.clone().unwrap_or_else(|| registry.list());
        if has_asked && list.shows(change) {
            return Ok(list);
        }
        let next = list.after(change, registry.max_learners())?;
        if replicated.as_ref() == Some(&next) {
            return Ok(next);
        }

        // The field `without` lists the acceptors that the leader needn't wait for. List all
        // current acceptors, because any of them may lag or be down. That is safe, because the
        // reconfiguration's joint-consensus step waits for a quorum in any case.
        let request = ReconfigRequest {
            next: next_roster(registry, &rosters, &list, &next).await?,
            without: rosters.acceptors(),
        };
        if !has_asked && matches!(change, Change::Remove(_)) {
            // If this fails, the remaining members set the quota when they see the new list.
            let _ = timeout(REPLY_TIMEOUT, raise_quota(registry, &list, &next)).await;
        }

        has_asked = true;
        rosters = tokio::select! {
            biased;
            newer = settled_from(registry, request.next.number) => newer,
            error = keep_requesting(registry, &request, silent_since) => return Err(error),
        };
        *silent_since = None;
    }
}

/// Raises the storage quota before a removal, if the remaining voters agree on a quota and the
/// departing member specifies a lower one. Doing this first ensures that no write after the removal
/// is rejected under the old quota.
async fn raise_quota(registry: &Registry, list: &MemberList, next: &MemberList) -> Result<(), CallError> {
    let Some(bytes) = next.agreed_quota() else { return Ok(()) };
    // Zero means no quota.
    let is_lower = |other: u64| other != 0 && (bytes == 0 || other < bytes);
    if !list.voters().any(|member| member.quota_bytes.is_some_and(is_lower)) {
        return Ok(());
    }

    let client = Client::connect(registry.file().to_cluster(), Options::default());
    client.limit_total_bytes(bytes).await?;
    client.close().await.map(drop)
}

/// Waits until a roster with this number or a higher one is settled.
async fn settled_from(registry: &Registry, number: u64) -> Rosters {
    let began = Instant::now();
    loop {
        sleep(pause_since(began)).await;
        let rosters = registry.settled().await;
        if rosters.now.number >= number {
            return rosters;
        }
    }
}

/// Sends `request` to the leader repeatedly, and returns only when the request has failed. The
/// leader abandons a change unless the request keeps arriving, so this loop must never block on a
/// slow acceptor.
///
/// While the leader can't reach a new acceptor, `silent_since` has the time at which that began.
async fn keep_requesting(
    registry: &Registry,
    request: &ReconfigRequest,
    silent_since: &mut Option<Instant>,
) -> ChangeError {
    let began = Instant::now();
    loop {
        match ask_leader(registry, request).await {
            Some(ReconfigReply::UnderWay(progress)) if !progress.silent.is_empty() => {
                let silence = silent_since.get_or_insert_with(Instant::now).elapsed();
                // Allow extra time if disks are slow. A new acceptor needs several syncs before it
                // answers, and its disk may be as slow as those of the other members.
                if silence > SILENCE_TIMEOUT + 3 * registry.disk_delay().await {
                    return not_in_sync();
                }
            }
            Some(ReconfigReply::Refused { why }) => return precondition(&why),
            Some(_) => *silent_since = None,
            None => {}
        }
        sleep(pause_since(began)).await;
    }
}

/// Fails unless the cluster version is known to be at least 4. Below that version, the cluster may
/// be downgraded to release 0.1.1, which has no member list.
async fn check_version(registry: &Registry) -> Result<(), ChangeError> {
    let own = AcceptorId(registry.number()).into();
    let report = async { registry.file().connect(own, ACCEPTOR_TIMEOUT).await?.versions().await };
    if report.await.ok().and_then(|report| report.known) >= Some(ClusterVersion::V4) {
        return Ok(());
    }
    Err(precondition("membership changes require cluster version 4; run `synod admin upgrade` first"))
}

/// Builds the roster that changes the member list from `list` to `next`, and checks that the change
/// is safe. If the change makes a member a voter, this also makes that member's acceptor join the
/// cluster.
async fn next_roster(
    registry: &Registry,
    rosters: &Rosters,
    list: &MemberList,
    next: &MemberList,
) -> Result<Roster, ChangeError> {
    let now = &*rosters.now;
    let mut roster = Roster { number: now.number + 1, ..now.clone() };
    for removed in list.voters().filter(|member| next.by_number(member.number).is_none()) {
        roster.disks.remove(&AcceptorId(removed.number));
        removed.roles().iter().for_each(|(node, _)| drop(roster.addresses.remove(node)));
    }

    let mut moved = None;
    for member in next.voters() {
        let is_sole = next.is_sole_voter(member.number);
        match list.by_number(member.number).filter(|before| before.is_admitted) {
            None => {
                roster.disks.insert(AcceptorId(member.number), join(registry, rosters, member).await?);
                roster.addresses.extend(member.roles());
            }
            Some(before) if before.roles() != member.roles() || is_sole => {
                let [(acceptor, address), ..] = member.roles();
                if !is_sole && registry.file().protection == Protection::OwnHost && !is_loopback(&address) {
                    return Err(precondition(
                        "a member on another host requires peer TLS, or SYNOD_INSECURE=true",
                    ));
                }
                roster.addresses.extend(member.roles().into_iter().filter(|(node, _)| now.contains(*node)));
                moved = Some(acceptor);
            }
            Some(_) => {}
        }
    }

    roster.record_arrivals(now, host::unix_time().as_millis() as u64);
    let announced = next.members.iter().filter(|member| !member.is_admitted);
    roster.annotate(next.annotation(), announced.map(|member| AcceptorId(member.number)));
    if roster.disks.len() != now.disks.len() {
        let quorums = QuorumSystem::majority(roster.disks.keys().copied());
        roster.quorums = quorums.map_err(|error| precondition(&error.to_string()))?;
        check_history(registry, list, now, &roster).await?;
        check_quorum(registry, &roster, None).await?;
    } else if moved.is_some() && roster.quorums.failures_survived() > 0 {
        check_quorum(registry, &roster, moved).await?;
    }
    Ok(roster)
}

/// Gives the empty acceptor of a future voter the cluster's ID and roster, so that it can be added
/// to the roster. Returns the acceptor's disk ID. Fails unless the member's learner has caught up.
async fn join(registry: &Registry, rosters: &Rosters, member: &Entry) -> Result<DiskId, ChangeError> {
    let [(acceptor, address), _, (learner, _)] = member.roles();
    let status = registry.file().with_node(learner, &address).status(learner, REPLY_TIMEOUT).await;
    let Ok(Status::Learner(status)) = status else { return Err(not_in_sync()) };
    let is_behind = status.known.0 > status.applied.0 + MAX_LAG_SLOTS
        || status.applied == Slot::ZERO && status.known > Slot::ZERO;
    if member.name.is_empty() || is_behind || status.transfer.is_some() {
        return Err(not_in_sync());
    }

    let cluster = registry.known().cluster.expect("a settled roster has a cluster");
    let step = FormStep::Join { disk: DiskId(host::random()), cluster, rosters: rosters.in_force().into() };
    match registry
        .file()
        .with_node(acceptor, &address)
        .form(AcceptorId(member.number), step, 2 * ACCEPTOR_TIMEOUT)
        .await
    {
        // Also require that the member's learner hears from a leader. If it doesn't, it may have
        // missed the roster that its acceptor has just received.
        Ok((Formation::Open { disk, .. }, None)) if !status.leader.is_none() => Ok(disk),
        Ok(_) | Err(_) => Err(not_in_sync()),
    }
}

/// Fails if the change would remove the only member that has some part of the history, while
/// another member is still copying that part. Waits up to `BACKFILL_TIMEOUT` for the copy to
/// finish.
async fn check_history(
    registry: &Registry,
    list: &MemberList,
    now: &Roster,
    next: &Roster,
) -> Result<(), ChangeError> {
    let file =
        now.nodes().fold(registry.file().clone(), |file, (node, address)| file.with_node(*node, address));
    let mut reason = None;
    let wait = wait_for_backfill(&file, now, next, |latest| reason = Some(latest));
    if timeout(BACKFILL_TIMEOUT, wait).await.is_ok() {
        return Ok(());
    }

    let LastHistory { holder, fetcher } = reason.ok_or(ChangeError::Unhealthy)?;
    let name = |id: LearnerId| list.with_role(id.into()).map_or(id.to_string(), |member| member.name.clone());
    tracing::warn!(
        holder = name(holder),
        fetcher = name(fetcher),
        hint = "try again later",
        "refused to remove a member, because another member is still fetching history that only the member to be removed has"
    );

    // Return etcd's generic error, after which cluster managers retry. etcd's Go client recognizes
    // that error by its exact text, so the details can appear only in the log.
    Err(ChangeError::Unhealthy)
}

/// Fails unless a quorum of the acceptors in `roster` answers at that roster's addresses.
///
/// `moved` is an acceptor whose address this roster changes. It may not run at the new address yet.
/// If it runs in this process, an in-process query would reach it regardless of the address. So its
/// new address is first tested over the network.
async fn check_quorum(
    registry: &Registry,
    roster: &Roster,
    moved: Option<NodeId>,
) -> Result<(), ChangeError> {
    let mut places = Vec::from_iter(roster.nodes().map(|(node, address)| (*node, address.clone())));
    places.retain(|(node, _)| matches!(node, NodeId::Acceptor(_)));
    let ask = |(node, address): (NodeId, String), is_relayed: bool| async move {
        if is_relayed {
            return registry.ask_through_others(node, &address).await.map(|_| node);
        }
        if Some(node) == moved && !registry.answers_at(&address).await {
            return None;
        }
        registry.ask(node, &address).await.map(|_| node)
    };

    let mut replies = FuturesUnordered::new();
    for place in places {
        replies.extend([ask(place.clone(), false), ask(place, true)]);
    }

    let quorum = async {
        let mut answered = BTreeSet::new();
        while let Some(reply) = replies.next().await {
            answered.extend(reply);
            if is_quorum(roster, |acceptor| answered.contains(&acceptor)) {
                return Ok(());
            }
        }
        Err(ChangeError::Unhealthy)
    };
    registry.within(ACCEPTOR_TIMEOUT, 1, quorum).await.unwrap_or(Err(ChangeError::Unhealthy))
}

/// Sends the request to all proposers concurrently, so that a dead proposer causes no delay.
/// Returns the first reply from a leader.
async fn ask_leader(registry: &Registry, request: &ReconfigRequest) -> Option<ReconfigReply> {
    let ask = |(node, address): (NodeId, String)| async move {
        let NodeId::Proposer(proposer) = node else { return None };
        registry
            .file()
            .with_node(node, &address)
            .reconfigure(proposer, request.clone(), REPLY_TIMEOUT)
            .await
            .ok()
    };

    let mut replies: FuturesUnordered<_> = registry.addresses().into_iter().map(ask).collect();
    while let Some(reply) = replies.next().await {
        if !matches!(reply, None | Some(ReconfigReply::NotLeading { .. })) {
            return reply;
        }
    }
    None
}
