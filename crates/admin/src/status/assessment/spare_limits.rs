//! Finds out why no process of a role may fail, although more of them are up than are needed.
//!
//! A process may fail only if the whole cluster would still serve. So the reason may lie with
//! another role, or with the network. Each reason completes the sentence "5 are up, but ...".

use crate::status::facts::Facts;
use crate::status::problem::{join_names, names};
use crate::status::topology::{Nodes, Topology, acceptors, learners, proposers};

pub(super) fn of_acceptors(facts: &Facts, topology: &Topology<'_>) -> Option<String> {
    let members = facts.members();
    if acceptors(&members).all(|node| topology.keeps_quorum(&Nodes::from([node]))) {
        missing_role(topology).or_else(|| connectivity(topology))
    } else {
        scarce_votes(facts, topology)
    }
}

pub(super) fn of_learners(facts: &Facts, topology: &Topology<'_>) -> Option<String> {
    let reliable = &topology.members.reliable;
    if !topology.keeps_quorum(&Nodes::new()) {
        scarce_votes(facts, topology)
    } else if learners(reliable).count() <= 1 {
        unhealthy(names(learners(&(&facts.answering() - reliable))))
    } else {
        missing_role(topology).or_else(|| connectivity(topology))
    }
}

/// Why the cluster can't depend on all acceptors that answer.
fn scarce_votes(facts: &Facts, topology: &Topology<'_>) -> Option<String> {
    let members = &topology.members;
    if members.max_lost_acceptors == Some(0) {
        return Some("a reconfiguration is unfinished".into());
    }
    unhealthy(names(acceptors(&(&facts.answering() - &(&members.reliable - &members.full)))))
}

fn unhealthy(names: Vec<String>) -> Option<String> {
    match names.as_slice() {
        [] => None,
        [only] => Some(format!("{only} isn't healthy")),
        several => Some(format!("{} aren't healthy", join_names(several, "and"))),
    }
}

fn missing_role(topology: &Topology<'_>) -> Option<String> {
    let reliable = &topology.members.reliable;
    if learners(reliable).next().is_none() {
        Some("the cluster already lacks a healthy learner".into())
    } else if proposers(reliable).next().is_none() {
        Some("the cluster already lacks a healthy proposer".into())
    } else {
        None
    }
}

/// Why the remaining members might not reach each other.
fn connectivity(topology: &Topology<'_>) -> Option<String> {
    if topology.has_faulty_links() {
        Some("some links are broken or can't reconnect".into())
    } else {
        topology.has_unlisted_peers().then(|| "some cluster files lack current acceptors".into())
    }
}
