//! Builds the error message for a request that no node has accepted. The message describes the
//! faults that the client's router has observed since the last reply.
//!
//! This runs only when a request fails, and doesn't affect routing. If the router has observed no
//! fault, there is no diagnosis, since the request's deadline may just have been too short.

use synod_protocol::NodeId;
use synod_protocol::advice::{Deployment, Remedy};

use super::attached_learner::AttachedLearner;
use super::leader::LeaderTracker;
use super::links::Links;
use crate::session::down_reason::DownReason;

/// Describes the fault that the client has observed, followed by advice. Returns `None` if there is
/// no evidence of a fault.
#[cold]
pub(super) fn diagnose(
    links: &Links,
    leader: &LeaderTracker,
    learner: &AttachedLearner,
    deployment: Deployment,
) -> Option<String> {
    let learners = || learner.all().iter().copied().map(NodeId::from);
    let timed_out_at = learner.timed_out_at();
    if let Some(why) = links.refusal()
        && (timed_out_at.is_some() || !learners().any(|node| links.is_up(node)))
    {
        return Some(why.clone());
    }

    let hangs = |node| timed_out_at.is_some_and(|time| links.was_dialing_before(node, time));
    let is_cut_off = learners().any(hangs) && !learners().any(|node| links.is_up(node));
    let is_unformed = learners().any(|node| links.error(node) == Some(&DownReason::NoCluster))
        && !learners().any(|node| links.is_up(node));
    if !is_unformed && (is_cut_off || learners().all(|node| links.error(node).is_some())) {
        return Some(format!(
            "no learner can be reached ({})\n\
             hint: check that the cluster is running and reachable at the configured addresses; `synod \
             status` shows which processes are down",
            errors(links, learners())
        ));
    }

    if is_unformed || links.is_cluster_unknown() {
        return Some(format!(
            "the members that answered haven't joined a cluster yet\n\
             hint: check with `synod status` that a quorum of acceptors is up; {}",
            Remedy::Form.worded(deployment)
        ));
    }

    let proposers = || leader.all().iter().copied().map(NodeId::from);
    if timed_out_at.is_some() && proposers().all(|node| links.error(node).is_some()) {
        return Some(format!(
            "no proposer can be reached ({})\n\
             hint: start a proposer; `synod status` shows which processes are down",
            errors(links, proposers())
        ));
    }

    if !leader.have_all_refused() && timed_out_at.is_none() {
        return None;
    }

    // Refusals alone don't prove that there is no leader, because every proposer other than the
    // leader refuses proposals. The leader accepts a proposal silently, and a learner sends the
    // replies. So a silent proposer may be the leader. The client doesn't talk to acceptors, and so
    // can't tell which connection a silent learner lacks.
    let seen = if !leader.have_all_refused() || leader.may_have_accepted(links) {
        "the learners didn't reply; to serve requests, they need their data, a leader and a quorum of acceptors"
    } else if proposers().all(|node| links.error(node).is_none()) {
        "the cluster has no leader, and needs a quorum of acceptors to elect one"
    } else {
        "this client can reach no leader, and the cluster needs a quorum of acceptors to elect one"
    };
    Some(format!("{seen}\nhint: run `synod status` to see which processes are down or unreachable"))
}

fn errors(links: &Links, nodes: impl Iterator<Item = NodeId>) -> String {
    let describe = |node: NodeId| match links.error(node) {
        Some(why) => format!("{node}: {why}"),
        None => format!("{node}: no answer"),
    };
    Vec::from_iter(nodes.map(describe)).join("; ")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use synod_protocol::random::Random;
    use synod_protocol::tuning::Tuning;
    use synod_protocol::{LearnerId, ProposerId};

    use super::*;

    fn advice(why: DownReason, deployment: Deployment) -> String {
        let mut links = Links::new(&Tuning::default());
        links.on_down(LearnerId(1).into(), why, Duration::ZERO, &mut Random::new(1));
        let leader = LeaderTracker::new(vec![ProposerId(1)], 0);
        diagnose(&links, &leader, &AttachedLearner::new(vec![LearnerId(1)], 0), deployment).unwrap()
    }

    #[test]
    fn only_an_unformed_cluster_with_a_file_is_advised_to_be_formed() {
        assert!(advice(DownReason::NoCluster, Deployment::Daemons).contains("admin form"));
        assert!(!advice(DownReason::NoCluster, Deployment::LikeEtcd).contains("admin form"));

        let same_words = DownReason::Other(DownReason::NoCluster.to_string());
        assert!(!advice(same_words, Deployment::Daemons).contains("admin form"));
    }

    #[test]
    fn a_leader_that_was_silent_and_then_refuses_is_no_leader() {
        let proposers = [1, 2, 3].map(ProposerId);
        let mut links = Links::new(&Tuning::default());
        links.on_up(LearnerId(1).into());
        proposers.iter().for_each(|proposer| links.on_up((*proposer).into()));
        let learner = AttachedLearner::new(vec![LearnerId(1)], 0);
        let mut leader = LeaderTracker::new(proposers.into(), 0);
        let refuse = |leader: &mut LeaderTracker, from: NodeId| {
            leader.on_not_leader(from, None, Duration::ZERO, &mut Random::new(1));
            diagnose(&links, leader, &learner, Deployment::Daemons).unwrap_or_default()
        };

        leader.suspect(proposers[0].into(), Duration::ZERO);
        for from in [proposers[1].into(), proposers[2].into(), LearnerId(1).into()] {
            refuse(&mut leader, from);
        }
        assert!(refuse(&mut leader, proposers[1].into()).contains("the learners didn't reply"));
        assert!(refuse(&mut leader, proposers[0].into()).contains("the cluster has no leader"));

        leader.on_silence(proposers[0].into());
        assert!(refuse(&mut leader, proposers[2].into()).contains("the learners didn't reply"));
    }
}
