//! Says why nobody has taken a call, from what the router has seen since the last reply.
//!
//! It decides nothing, and runs only when a call fails. Without evidence against the cluster it
//! has no result, since the caller's deadline may just have been too short.

use synod_protocol::NodeId;

use super::attached_learner::AttachedLearner;
use super::leader::LeaderTracker;
use super::links::Links;

/// Why a process counts as down that may enter any cluster.
pub(crate) const NO_CLUSTER: &str = "it knows no cluster yet";

/// What the client has seen, and the advice that follows from it.
#[cold]
pub(super) fn diagnose(links: &Links, leader: &LeaderTracker, learner: &AttachedLearner) -> Option<String> {
    let learners = || learner.all().iter().copied().map(NodeId::from);
    let timed_out_at = learner.timed_out_at();
    let hangs = |node| timed_out_at.is_some_and(|time| links.was_dialing_before(node, time));
    let is_cut_off = learners().any(hangs) && !learners().any(|node| links.is_up(node));
    let is_unformed = learners().any(|node| links.error(node) == Some(NO_CLUSTER))
        && !learners().any(|node| links.is_up(node));
    if !is_unformed && (is_cut_off || learners().all(|node| links.error(node).is_some())) {
        return Some(format!(
            "no learner can be reached ({}); see with `synod status` whether they run, and check the network; if the \
             cluster has moved, name its new addresses",
            errors(links, learners())
        ));
    }
    if is_unformed || links.is_cluster_unknown() {
        let seen = "the members that answer know no cluster yet: a new cluster needs `synod admin form` first; \
                    otherwise see with `synod status` whether a quorum of acceptors is up";
        return Some(seen.into());
    }
    let proposers = || leader.all().iter().copied().map(NodeId::from);
    if timed_out_at.is_some() && proposers().all(|node| links.error(node).is_some()) {
        return Some(format!(
            "no proposer can be reached ({}); see with `synod status` whether one runs, then try again",
            errors(links, proposers())
        ));
    }
    let seen = if leader.have_all_refused() { "no proposer leads" } else { "the learners don't serve it" };
    (leader.have_all_refused() || timed_out_at.is_some()).then(|| {
        format!("{seen}; see with `synod status` whether a quorum of acceptors and a proposer are up, then try again")
    })
}

fn errors(links: &Links, nodes: impl Iterator<Item = NodeId>) -> String {
    Vec::from_iter(nodes.map(|node| format!("{node}: {}", links.error(node).unwrap_or("no answer"))))
        .join("; ")
}
