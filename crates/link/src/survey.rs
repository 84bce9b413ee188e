//! A *survey* asks every address that a client knows which cluster runs there, and with which
//! roster. It passes the answers to the client's [`Affiliation`], the state that records which
//! cluster the client uses. The affiliation then chooses the cluster (rule S13: a running client
//! never leaves a cluster that can serve it, except for that cluster's recorded successor). The
//! survey itself decides only which addresses to ask, and how long to wait.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use synod_protocol::policy::{ClientKnowledge, Ground, Verdict};
use synod_protocol::transport::handshake::Members;
use synod_protocol::{ClientId, Cluster, NodeId, Profile, Sightings};
use tokio::time::{Instant, sleep, sleep_until};

use crate::affiliation::Affiliation;
use crate::error::LinkError;
use crate::handshake::{RosterReply, ask_rosters, with_timeout};
use crate::host;
use crate::seed::with_lineage;
use crate::socket::sockets_of;

/// The minimum time between two surveys that are triggered by connections.
const SURVEY_INTERVAL: Duration = Duration::from_millis(250);
/// The time between two polls in `warn_of_other_clusters`.
const SEED_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The extra time to wait for a silent address. TCP retransmits a lost SYN after this time.
const GRACE: Duration = Duration::from_secs(1);

/// The deadline for the addresses that haven't answered a request that was sent at `began`. Call
/// this when a usable answer has just arrived from another address. The silent addresses get twice
/// as long as that answer took, plus `GRACE`. For example, if the answer took 100 ms, the deadline
/// is 1.2 s after `began`.
pub fn last_call(began: Instant) -> Instant {
    Instant::now() + began.elapsed() + GRACE
}

/// Like `last_call`, for the case that the answers so far favour `cluster`. If `cluster` was
/// created by a disaster recovery, only a quarter of `GRACE` is added. A recovery abandons hosts,
/// so some addresses are expected to stay silent.
pub fn last_call_for(cluster: &Profile, began: Instant) -> Instant {
    last_call(began) - if cluster.is_recovered() { GRACE * 3 / 4 } else { Duration::ZERO }
}

/// The question that a survey must answer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Goal {
    /// Which cluster the client should use.
    Cluster,
    /// Which cluster the client should use, and also its newest roster. To be sure of that roster,
    /// the survey needs answers from a quorum of acceptors.
    NewestRoster,
}

/// A connection that has reached an unexpected cluster, and so triggers a survey.
pub(crate) struct Encounter {
    pub(crate) node: NodeId,
    pub(crate) address: String,
    pub(crate) cluster: Profile,
}

/// One round of roster requests to all known addresses.
pub(crate) struct Survey {
    cluster: Cluster,
    affiliation: Arc<Affiliation>,
    from: NodeId,
    /// How long one reply may take.
    timeout: Duration,
}

impl Survey {
    pub(crate) fn new(
        affiliation: Arc<Affiliation>,
        cluster: &Cluster,
        from: NodeId,
        timeout: Duration,
    ) -> Survey {
        Survey { cluster: cluster.clone(), affiliation, from, timeout }
    }

    /// Returns the newest roster that the client's cluster reports.
    pub(crate) async fn find_members(self) -> Option<Members> {
        let seen = self.run(Goal::NewestRoster, None, None).await;
        seen.profile(self.affiliation.id()?).filter(|own| own.rosters.now.is_known()).map(Profile::members)
    }

    /// Runs a survey because a dial that started at `began` has reached an unexpected cluster.
    /// Dials that start at about the same time share one survey.
    pub(crate) async fn run_after_encounter(self, encounter: Encounter, began: Instant) {
        let end = last_call(began);
        let mut surveyed_at = self.affiliation.surveyed_at().lock().await;
        if surveyed_at.is_none_or(|at| at + SURVEY_INTERVAL <= began) {
            self.affiliation.set_surveyed(Some(encounter.node));
            self.run(Goal::Cluster, Some(encounter), Some(end)).await;
            self.affiliation.set_surveyed(None);
            *surveyed_at = Some(Instant::now());
        }
    }

    async fn ask(&self, node: NodeId, address: &str) -> Result<RosterReply, LinkError> {
        let to = (node != ClientKnowledge::ANY_MEMBER).then_some(node);
        with_timeout(self.timeout, ask_rosters(&self.cluster, self.from, to, address)).await
    }

    /// Queries addresses until the goal is reached, all have answered, or the deadline `end` has
    /// passed. Then passes the answers to the affiliation, and returns them.
    async fn run(&self, goal: Goal, encounter: Option<Encounter>, mut end: Option<Instant>) -> Sightings {
        let began = Instant::now();
        let known = self.affiliation.known();
        let own = known.own().map(|own| own.id);
        let mut seen = known.new_sightings();
        if let Some(Encounter { node, address, cluster }) = encounter {
            seen.record(node, &address, Some(cluster));
        }

        let mut places = Vec::from_iter(self.cluster.nodes().map(|(node, address)| (node, address.into())));
        places.extend(known.seeds().iter().cloned().chain(known.own().into_iter().flat_map(members_of)));
        let mut asked = BTreeSet::new();
        let mut looked_up = BTreeSet::new();
        let mut replies = FuturesUnordered::new();
        let mut lookups = FuturesUnordered::new();
        let mut lineage_requested = BTreeSet::new();
        let mut lineages = FuturesUnordered::new();

        loop {
            for (node, address) in places.drain(..).filter(|place| asked.insert(place.clone())) {
                if looked_up.insert(address.clone()) {
                    lookups.push(sockets_of(address.clone()));
                }
                replies.push(async move { (node, self.ask(node, &address).await, address) });
            }

            if replies.is_empty() && lineages.is_empty() {
                break;
            }
            tokio::select! {
                biased;
                Some((address, sockets)) = lookups.next() => seen.record_sockets(&address, sockets),
                Some((node, reply, address)) = replies.next() => record(&mut seen, node, &address, reply),
                Some(cluster) = lineages.next() => seen.describe(cluster),
                () = sleep_until(end.unwrap_or(began)), if end.is_some() => break,
            }

            let verdict = self.affiliation.verdict(&known, &seen);
            let chosen =
                if let Verdict::Move(cluster, _) = verdict { Some(cluster) } else { self.affiliation.id() };

            // Also ask the members of each cluster that the client might choose. Its quorum may be
            // at addresses that only its roster lists.
            let candidates = seen.clusters().filter(|it| Some(it.id) == chosen || self.is_candidate(it));
            places.extend(candidates.flat_map(members_of));

            // The client may accept a cluster that it has rejected so far, if that cluster turns
            // out to have been restored or recovered. Its lineage would show that, so request the
            // lineage.
            for other in verdict.lacking_sources().into_iter().filter(|it| lineage_requested.insert(it.id)) {
                lineages.push(with_lineage(self.cluster.clone(), other, self.timeout));
            }

            // Once the chosen cluster is known to have a quorum of acceptors, either stop, or set a
            // deadline for the addresses that are still silent.
            let chosen = chosen.and_then(|id| seen.profile(id));
            if let Some(chosen) = chosen.filter(|it| it.rosters.now.is_known() && seen.has_quorum(it)) {
                let is_outdated =
                    known.own().is_some_and(|own| own.rosters.now.number > chosen.rosters.now.number);
                if self.is_choice_clear(&verdict, chosen, &seen)
                    && (goal == Goal::Cluster || seen.has_reached_quorum(chosen) && !is_outdated)
                {
                    break;
                }
                let last = last_call_for(chosen, began);
                end = Some(end.map_or(last, |end| end.min(last)));
            }
        }

        self.affiliation.conclude(own, &seen);
        seen
    }

    fn is_candidate(&self, cluster: &Profile) -> bool {
        !self.affiliation.is_of_server() && cluster.may_be_called(Some(self.affiliation.name()))
    }

    /// Whether the choice is clear enough that the survey needn't wait for the missing answers.
    fn is_choice_clear(&self, verdict: &Verdict, chosen: &Profile, seen: &Sightings) -> bool {
        let fits = matches!(verdict, Verdict::Move(_, Ground::MostAddresses))
            && chosen.may_be_called(Some(self.affiliation.name()));
        !seen.are_mixed() && self.affiliation.id().map_or(fits, |own| own == chosen.id)
    }
}

fn members_of(cluster: &Profile) -> impl Iterator<Item = (NodeId, String)> {
    cluster.rosters.now.nodes().map(|(node, address)| (*node, address.clone()))
}

fn record(seen: &mut Sightings, node: NodeId, address: &str, reply: Result<RosterReply, LinkError>) {
    match reply {
        Ok(RosterReply { cluster: Some(cluster), has_quorum, .. }) => {
            // Only a proposer's or learner's report of a quorum counts. In an acceptor's reply,
            // `has_quorum` only means that the acceptor hears from a leader.
            if has_quorum && matches!(node, NodeId::Proposer(_) | NodeId::Learner(_)) {
                seen.record_quorum(cluster.id);
            }
            seen.record(node, address, Some(cluster));
        }
        Err(LinkError::NoHello(_)) => {}
        Ok(_) | Err(_) => seen.record(node, address, None),
    }
}

/// Looks for foreign clusters at the client's configured addresses: those in `file`, and any that
/// the client was given instead of a file. Skips the addresses of `members`, the client's own
/// cluster. Returns each address at which a foreign cluster answers, with a description of that
/// cluster.
pub async fn other_clusters(
    affiliation: Arc<Affiliation>,
    file: &Cluster,
    members: &Cluster,
) -> Vec<(String, String)> {
    let known = affiliation.known();
    let Some(own) = known.own() else { return Vec::new() };
    let mut addresses = file.addresses();
    addresses.extend(known.seeds().iter().map(|(_, address)| address.as_str()));
    addresses.retain(|address| members.nodes().all(|(_, member)| member != *address));

    let survey = &Survey::new(affiliation, file, ClientId(host::random()).into(), GRACE);
    let ask = |address: String| async move {
        let other = survey.ask(ClientKnowledge::ANY_MEMBER, &address).await.ok()?.cluster?;
        (other.id != own.id).then(|| (address, other.instead_of(own)))
    };
    let addresses = Vec::from_iter(addresses.into_iter().map(String::from));
    join_all(addresses.into_iter().map(ask)).await.into_iter().flatten().collect()
}

/// Warns if the client may have chosen the wrong cluster. This applies if the chosen cluster runs
/// at only a minority of the client's configured addresses. The function polls the remaining
/// addresses, and logs a warning when another cluster appears there.
///
/// Never returns. If several tasks run this for one affiliation, only one of them polls at a time.
/// Cancel-safe.
pub async fn warn_of_other_clusters(affiliation: Arc<Affiliation>, cluster: Arc<Cluster>) {
    let timeout = Duration::from_millis(cluster.tuning.hello_timeout_ms);
    let survey = &Survey::new(affiliation, &cluster, ClientId(host::random()).into(), timeout);
    let _turn = survey.affiliation.seed_polling().lock().await;

    let check = |(node, address): (NodeId, String)| async move {
        if let Ok(RosterReply { cluster: Some(other), .. }) = survey.ask(node, &address).await {
            survey.affiliation.log_foreign_cluster(&address, &other);
        }
    };
    loop {
        join_all(survey.affiliation.known().doubtful_seeds().into_iter().map(check)).await;
        sleep(SEED_POLL_INTERVAL).await;
    }
}
