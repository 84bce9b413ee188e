//! Checks the gateways that the cluster file lists.
//!
//! The list may also have names that are meant only for certificates or for a load balancer. So an
//! address that doesn't answer fails `synod status --check` only if the learners remember a gateway
//! there. Any other causes a warning. A gateway may advertise another address than its entry, so
//! the check also fails if all the gateways that the learners know have left.

use std::time::Duration;

use futures::future::join_all;
use synod_protocol::{Cluster, NodeId};

use super::hosts::server_of;
use super::problem::{Impact, Problem, ProblemKind};
use crate::gateway_cards::{Card, Gateways};
use crate::membership::gateway_address;

/// How long a listed address may take to answer.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);

fn split(address: &str) -> (&str, &str) {
    address.rsplit_once(':').unwrap_or((address, ""))
}

/// The addresses of the cards' client URLs.
fn addresses(cards: &[Card]) -> impl Iterator<Item = &str> {
    let urls = cards.iter().flat_map(|card| &card.client_urls);
    urls.filter_map(|url| Some(url.split_once("://")?.1.trim_end_matches('/')))
}

/// The problems of the gateways that `file` lists. `current` has the cluster's current members.
pub(super) async fn problems(file: &Cluster, current: &Cluster, known: &Gateways) -> Vec<Problem> {
    let entries = file.gateways.iter().filter_map(|entry| gateway_address(file, current, entry));
    let entries = Vec::from_iter(entries);
    let mut expected = Vec::from_iter(entries.iter().flat_map(|entry| expand(entry.clone(), current, known)));
    expected.sort();
    expected.dedup();

    // A gateway that has registered is running, even if this machine can't reach it.
    expected.retain(|address| addresses(&known.running).all(|running| running != address));
    let answers = join_all(expected.iter().map(|it| synod_link::answers_http(it, PROBE_TIMEOUT))).await;

    let silent = expected.iter().zip(answers).filter(|(_, answers)| !answers);
    let problems = silent.map(|(address, _)| problem(address, entries.contains(address), current, known));
    let mut problems = Vec::from_iter(problems);

    if !problems.is_empty() && problems.iter().all(|it| it.impact == Impact::Warning) {
        problems.extend(none_left(known));
    }
    problems
}

/// The problem of a cluster that had gateways, and has none left.
fn none_left(known: &Gateways) -> Option<Problem> {
    let example = addresses(&known.departed).next().filter(|_| known.running.is_empty())?.escape_debug();
    let text = format!("all gateways are down, including the one that advertised {example}");
    let remedy = "start a gateway, or remove `gateways` from the cluster file if you need none";
    Some(ProblemKind::Gateway.at(Impact::Unhealthy, text).fixed_by(remedy))
}

/// The addresses for which an entry stands. A wildcard entry names none itself. It stands for the
/// gateways that have left with its port: those on a member's host, or all if none is running.
fn expand(entry: String, current: &Cluster, known: &Gateways) -> Vec<String> {
    let (host, port) = split(&entry);
    if !["0.0.0.0", "[::]", ""].contains(&host) {
        return vec![entry];
    }

    let has_port = |address: &&str| split(address).1 == port;
    let is_none_running = !addresses(&known.running).any(|address| has_port(&address));
    let is_on_member = |address: &str| current.nodes().any(|(_, it)| split(it).0 == split(address).0);
    let departed = addresses(&known.departed).filter(has_port);
    departed.filter(|address| is_none_running || is_on_member(address)).map(Into::into).collect()
}

/// The problem of an address that doesn't answer. Its `nodes` are the learners of the servers on
/// that host, one of which probably runs the gateway. `is_listed` is false if the address was
/// derived from a wildcard entry.
fn problem(address: &str, is_listed: bool, current: &Cluster, known: &Gateways) -> Problem {
    let shown = address.escape_debug();
    let problem = if addresses(&known.departed).any(|departed| departed == address) {
        let problem = ProblemKind::Gateway.at(Impact::Unhealthy, format!("the gateway at {shown} is down"));
        problem.fixed_by(if is_listed {
            "start it, or remove it from `gateways` in the cluster file"
        } else {
            "start it, or replace the wildcard under `gateways` in this command's cluster file with the \
             addresses of the remaining gateways"
        })
    } else {
        let text = format!(
            "nothing answers at {shown}, the address for etcd clients (`gateways` in the cluster file)"
        );
        let remedy = "if you use etcd clients, start `synod-gateway` there; otherwise ignore this warning";
        ProblemKind::Gateway.at(Impact::Warning, text).fixed_by(remedy)
    };

    let servers = current.nodes().filter(|(node, at)| {
        matches!(node, NodeId::Learner(_))
            && split(at).0 == split(address).0
            && server_of(current, *node, |_| true).is_some()
    });
    problem.of(servers.map(|(node, _)| node))
}
