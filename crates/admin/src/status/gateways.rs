//! Checks the gateways that the cluster file lists.
//!
//! The list may also have names that are meant only for certificates or for a load balancer. So an
//! address that doesn't answer fails `synod status --check` only if the learners remember a gateway
//! there. Any other causes a warning. A gateway may advertise another address than its entry, so
//! the check also fails if all the gateways that the learners know have left. It fails too if a
//! known gateway hangs, or answers without being connected to the cluster.

use futures::future::join_all;
use synod_link::{HttpProbe, is_hung, probe_http};
use synod_protocol::{Cluster, NodeId};

use super::hosts::server_of;
use super::problem::{Impact, Problem, ProblemKind};
use crate::gateway_cards::{Card, Gateways};
use crate::membership::gateway_address;

/// Why a listed address serves no clients.
#[derive(Clone, Copy)]
enum Fault {
    /// Nothing answers, and no gateway is registered there.
    Silent,
    /// A registered gateway accepts connections, but doesn't answer.
    Hung,
    /// The gateway has left the cluster, but something answers at its address.
    Disconnected,
}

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

    let faults = join_all(expected.iter().map(|address| probe(address, known))).await;
    let mut problems = Vec::from_iter(expected.iter().zip(faults).filter_map(|(address, fault)| {
        Some(problem(address, fault?, entries.contains(address), current, known))
    }));

    if !problems.is_empty() && problems.iter().all(|it| it.impact == Impact::Warning) {
        problems.extend(none_left(known));
    }
    problems
}

async fn probe(address: &str, known: &Gateways) -> Option<Fault> {
    if addresses(&known.running).any(|running| running == address) {
        // A gateway that has registered is running, even if this machine can't reach it.
        return is_hung(address).await.then_some(Fault::Hung);
    }
    if matches!(probe_http(address, "/version").await, HttpProbe::Unreachable | HttpProbe::Hung) {
        return Some(Fault::Silent);
    }

    // The gateway may have returned with another advertised URL, or be behind a load balancer that
    // now uses the other gateways. So it isn't enough that it has left.
    let is_disconnected = addresses(&known.departed).any(|departed| departed == address)
        && (known.running.is_empty()
            || probe_http(address, "/readyz/linearizable_read").await == HttpProbe::Unavailable);
    is_disconnected.then_some(Fault::Disconnected)
}

/// The problem of a cluster that had gateways, and has none left.
fn none_left(known: &Gateways) -> Option<Problem> {
    let example = addresses(&known.departed).next().filter(|_| known.running.is_empty())?.escape_debug();
    let text = format!("all gateways are down, including the one that advertised {example}");
    let remedy = "start a gateway, or remove `gateways` from the cluster file if you need none";
    Some(ProblemKind::Gateway.at(Impact::Unhealthy, text).fixed_by(remedy))
}

/// The addresses for which an entry stands. A wildcard entry names none itself. It stands for the
/// known gateways with its port: those on a member's host, or all if none is running.
fn expand(entry: String, current: &Cluster, known: &Gateways) -> Vec<String> {
    let (host, port) = split(&entry);
    if !["0.0.0.0", "[::]", ""].contains(&host) {
        return vec![entry];
    }

    let has_port = |address: &&str| split(address).1 == port;
    let is_none_running = !addresses(&known.running).any(|address| has_port(&address));
    let is_on_member = |address: &str| current.nodes().any(|(_, it)| split(it).0 == split(address).0);
    let gateways = addresses(&known.departed).chain(addresses(&known.running)).filter(has_port);
    gateways.filter(|address| is_none_running || is_on_member(address)).map(Into::into).collect()
}

/// The problem of an address with this `fault`. Its `nodes` are the learners of the servers on that
/// host, one of which probably runs the gateway. `is_listed` is false if the address was derived
/// from a wildcard entry.
fn problem(address: &str, fault: Fault, is_listed: bool, current: &Cluster, known: &Gateways) -> Problem {
    let shown = address.escape_debug();
    let problem = if matches!(fault, Fault::Hung) {
        let text = format!("the gateway at {shown} accepts connections, but doesn't answer");
        ProblemKind::Gateway.at(Impact::Unhealthy, text).fixed_by("restart it if it hangs; see its log")
    } else if matches!(fault, Fault::Disconnected) {
        let text = format!("the gateway at {shown} has left the cluster, although that address answers");
        let remedy = "check that it runs, and check its log, its cluster file and its network";
        ProblemKind::Gateway.at(Impact::Unhealthy, text).fixed_by(remedy)
    } else if addresses(&known.departed).any(|departed| departed == address) {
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

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

    fn card(address: &str) -> Card {
        Card { client_urls: vec![format!("http://{address}")], ..Card::default() }
    }

    /// The address of a server that answers its first two requests with this status.
    fn answering(status: u16) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().take(2).map(Result::unwrap) {
                BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
                let _ = stream.write_all(format!("HTTP/1.0 {status} \r\n\r\n").as_bytes());
            }
        });
        address
    }

    #[tokio::test]
    async fn a_registered_gateway_must_answer_only_if_it_can_be_reached() {
        let frozen = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = frozen.local_addr().unwrap().to_string();
        let known = Gateways { running: vec![card(&address)], departed: Vec::new() };
        assert!(matches!(probe(&address, &known).await, Some(Fault::Hung)));

        drop(frozen);
        assert!(probe(&address, &known).await.is_none());

        let running = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = running.local_addr().unwrap().to_string();
        let reader = std::thread::spawn(move || std::io::read_to_string(running.accept().unwrap().0));
        let known = Gateways { running: vec![card(&address)], departed: Vec::new() };
        assert!(probe(&address, &known).await.is_none());
        assert_eq!(reader.join().unwrap().unwrap(), "", "a TLS port would log a warning");
    }

    #[tokio::test]
    async fn an_answer_for_a_departed_gateway_counts_only_if_it_may_serve() {
        for (status, has_others, is_fault) in [(503, true, true), (200, false, true), (200, true, false)] {
            let address = answering(status);
            let running = Vec::from_iter(has_others.then(|| card("other:2379")));
            let fault = probe(&address, &Gateways { running, departed: vec![card(&address)] }).await;
            assert_eq!(matches!(fault, Some(Fault::Disconnected)), is_fault, "{status}, {has_others}");
        }
    }
}
