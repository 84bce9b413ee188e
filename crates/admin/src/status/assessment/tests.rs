//! Assessments of reports that are written by hand.

use synod_protocol::message::{PhaseName, Status};
use synod_protocol::{Cluster, ClusterId, FileReport, HealthReport, RoleProblem, Symptom};

use super::*;
use crate::membership::parse_node;
use crate::status::tests::{acceptor, leading, learner, open};
use crate::status::verdict::verdict;

/// Healthy servers `h1`, `h2` and so on, of which the first leads.
fn servers(count: u16) -> Facts {
    let tables =
        synod_protocol::cluster::tables((count, count, count), |it| format!("h{}:1", &it.to_string()[1..]));
    let cluster = Cluster::parse(&format!("name = 'x'\n{tables}"), &[]).unwrap();
    let status = |node| match node {
        NodeId::Acceptor(_) => acceptor(open(7)),
        NodeId::Proposer(id) => {
            let Status::Proposer(mut status) = leading(5, 1) else { unreachable!() };
            status.phase = if id.0 == 1 { PhaseName::Leading } else { PhaseName::Probing };
            Status::Proposer(status)
        }
        _ => Status::Learner(learner(12)),
    };

    let mut report = HealthReport::default();
    report.files = Some(FileReport::default());
    let answers = cluster.nodes().map(|(node, _)| (node, Ok(status(node)))).collect();
    let reports = cluster.nodes().map(|(node, _)| (node, report.clone())).collect();
    Facts::new(cluster, answers, reports)
}

fn nodes(names: &str) -> Vec<NodeId> {
    names.split(' ').map(|name| parse_node(name).unwrap()).collect()
}

/// Three servers, after a change to the reports of these members.
fn assess(members: &str, change: impl Fn(&mut HealthReport)) -> Assessment {
    let mut facts = servers(3);
    for node in nodes(members) {
        change(facts.reports.get_mut(&node).unwrap());
    }
    Assessment::of(&facts)
}

fn cut(from: &str, to: &str) -> Assessment {
    assess(from, |report| report.symptoms.extend(nodes(to).into_iter().map(Symptom::Unreachable)))
}

fn defects(assessment: &Assessment) -> Vec<ProblemKind> {
    assessment.defects().map(|problem| problem.kind).collect()
}

#[test]
fn a_large_healthy_cluster_has_its_full_tolerance() {
    let found = Assessment::of(&servers(15));
    assert!(found.reads && found.writes && found.problems.is_empty());
    assert_eq!(found.spare, Spare { acceptors: 7, proposers: 14, learners: 14, hosts: Some(7) });
}

#[test]
fn a_partition_is_one_problem_that_names_its_sides() {
    let found = cut("l1 l2", "a1 a2 a3 p1 p2 p3 l3");
    assert_eq!(defects(&found), [ProblemKind::Partition]);
    assert_eq!(found.problems[0].text, "a partition separates [a1 a2 a3 p1 p2 p3 l3] and [l1 l2]");
    assert_eq!((found.writes, found.spare.learners), (true, 0));
    assert_eq!(found.hosts_may_fail, ["h1", "h2"]);

    assert_eq!(cut("a1 a2", "p1 p2 p3 l1 l2 l3").sides[0], ["a1", "a2"]);
}

#[test]
fn broken_links_fail_the_check_only_if_they_make_a_member_indispensable() {
    assert_eq!(defects(&cut("l3", "p1 a2")), []);
    let found = cut("a2 p2 l2", "a3 p3 l3");
    assert_eq!(defects(&found), [ProblemKind::BrokenLinks]);
    assert_eq!(found.hosts_may_fail, ["h2", "h3"]);
}

#[test]
fn the_leader_may_not_fail_if_its_successor_might_need_a_full_acceptor() {
    use crate::status::topology::{Abilities, Nodes, Topology};

    let mut facts = servers(3);
    facts.reports.get_mut(&nodes("p2")[0]).unwrap().symptoms.push(Symptom::Unreachable(nodes("a1")[0]));
    let all = Nodes::from_iter(facts.reports.keys().copied());
    let survives = |full: &str, lost: &str| {
        let full = Nodes::from_iter(nodes(full));
        let members =
            Abilities { working: all.clone(), reliable: all.clone(), full, max_lost_acceptors: None };
        Topology::new(&facts.cluster, members, &facts.reports).survives(&Nodes::from_iter(nodes(lost)))
    };

    assert!(!survives("a2", "p1"));
    assert!(survives("a2", "p2") && survives("a1", "p1"));
}

#[test]
fn writes_fail_while_the_leader_needs_a_full_acceptor() {
    let cut_from_a1 = |proposer| {
        let mut facts = servers(3);
        facts.reports.get_mut(&nodes("a2")[0]).unwrap().disk.get_or_insert_default().is_exhausted = true;
        let report = facts.reports.get_mut(&nodes(proposer)[0]).unwrap();
        report.symptoms.push(Symptom::Unreachable(nodes("a1")[0]));
        Assessment::of(&facts)
    };

    let found = cut_from_a1("p1");
    assert!(!found.writes);
    assert_eq!(found.outage().unwrap().remedy.as_deref(), Some("free disk space on a2"));
    assert!(cut_from_a1("p2").writes);
}

#[test]
fn stale_files_lower_the_tolerance_and_fail_no_check() {
    let found = assess("p1 p2 p3", |report| report.files.as_mut().unwrap().unlisted = nodes("a2 a3"));
    assert_eq!((defects(&found), found.problems[0].kind), (vec![], ProblemKind::StaleFile));
    assert_eq!(found.hosts_may_fail, ["h2", "h3"]);
}

#[test]
fn a_bad_certificate_fails_the_check_and_an_older_release_does_not() {
    let gateway = assess("l2", |it| it.files.as_mut().unwrap().gateway_certificate = Some("expired".into()));
    assert_eq!((defects(&gateway), gateway.spare.hosts), (vec![ProblemKind::Certificate], Some(1)));
    let peer = assess("a2", |it| it.files.as_mut().unwrap().peer_certificate = Some("expired".into()));
    assert_eq!((defects(&peer), peer.spare.hosts), (vec![ProblemKind::Certificate], Some(0)));

    let older = assess("a2", |report| report.files = None);
    assert_eq!((defects(&older), older.spare.hosts), (vec![], Some(1)));
    assert_eq!(older.unknown, ["a2"]);
}

#[test]
fn a_refused_certificate_is_one_problem_with_a_remedy() {
    let with_trouble = |problem: RoleProblem| {
        assess("l2", |report| {
            report.files.as_mut().unwrap().peer_certificate = Some("unknown CA".into());
            report.troubles.push(problem.into());
        })
    };

    let found = with_trouble(RoleProblem::RefusedCertificate);
    assert_eq!(defects(&found), [ProblemKind::Certificate]);
    assert!(found.problems[0].remedy.is_some());

    let found = with_trouble(RoleProblem::ReadOnlyDisk);
    assert_eq!(defects(&found), [ProblemKind::Certificate, ProblemKind::Member]);
}

#[test]
fn a_dashboard_counts_no_process_that_a_full_poll_found_in_another_cluster() {
    let mut full = servers(3);
    full.foreign.extend(nodes("a3"));
    full.excluded.extend(nodes("a3"));

    let mut sampled = servers(3);
    assert_eq!(Assessment::of(&sampled).spare.acceptors, 1);
    sampled.add_identities(&full);
    assert_eq!(Assessment::of(&sampled).spare.acceptors, 0);
}

#[test]
fn an_exhausted_disk_casts_no_vote_even_before_it_has_refused_one() {
    let exhaust = |it: &mut HealthReport| it.disk.get_or_insert_default().is_exhausted = true;
    let one = assess("a1", exhaust);
    assert_eq!((one.writes, one.spare.acceptors), (true, 0));
    assert!(one.problems[0].remedy.is_some());
    let two = assess("a1 a2", exhaust);
    assert_eq!((two.writes, two.reads), (false, true));
}

#[test]
fn a_corrupt_copy_serves_but_is_no_redundancy() {
    let found = assess("a1 l1", |it| it.scrub.get_or_insert_default().unrepaired.push("corrupt".into()));
    assert_eq!((found.writes, defects(&found)), (true, vec![ProblemKind::Corruption]));
    assert_eq!(found.spare, Spare { acceptors: 0, proposers: 2, learners: 1, hosts: Some(0) });
}

#[test]
fn names_of_one_host_or_process_fail_together() {
    let changes: [fn(&mut HealthReport); 2] =
        [|it| it.domain.host = Some(1), |it| it.domain.process = Some(1)];
    for change in changes {
        let found = assess("a1 l2", change);
        assert_eq!((found.spare.hosts, found.hosts_may_fail), (Some(0), vec!["h3".into()]));
        assert_eq!(assess("a1 l1", change).spare.hosts, Some(1));
    }

    let on_one_host = assess("a1 a2 a3", changes[0]);
    assert_eq!(on_one_host.hosts_may_fail, ["h1:1", "h2:1", "h3:1"]);
}

#[test]
fn the_broken_links_between_two_hosts_share_a_line() {
    let address = |node: NodeId| format!("h{}:{}", &node.to_string()[1..], node.to_string().as_bytes()[0]);
    let tables = synod_protocol::cluster::tables((3, 3, 3), address);
    let mut facts = servers(3);
    facts.cluster = Cluster::parse(&format!("name = 'x'\n{tables}"), &[]).unwrap();
    for link in ["p2 a3", "p3 a2", "l2 l3"].map(nodes) {
        facts.reports.get_mut(&link[0]).unwrap().symptoms.push(Symptom::Unreachable(link[1]));
    }

    let topology = facts.topology(&facts.tabulate());
    assert_eq!(
        crate::status::Diagnosis::new(&facts.cluster, &facts.reports, &[], &topology).to_string(),
        "cut        link p2-a3: both run, but don't reach each other; also between h2 and h3: p3-a2, l2-l3\n"
    );
}

#[test]
fn a_link_that_could_not_be_connected_again_serves_but_is_no_redundancy() {
    let trials = |report: &mut HealthReport| {
        let failed = |peer| synod_link::FailedTrial { peer, error: None }.to_string();
        report.warnings.extend(nodes("a3 p3").into_iter().map(failed));
    };
    let all_ways = |report: &mut HealthReport| {
        trials(report);
        report.warnings.push(synod_link::FailedTrial { peer: nodes("a2")[0], error: None }.to_string());
    };

    let found = assess("p1 p2 p3", all_ways);
    assert_eq!((found.writes, found.spare.hosts), (true, Some(0)));
    assert_eq!(defects(&found), [ProblemKind::Reconnect]);
    assert_eq!(defects(&assess("l1", trials)), []);

    let slow = assess("p1 p2 p3", |report| {
        all_ways(report);
        report.symptoms.push(Symptom::SlowProcess { lag_ms: 900 });
    });
    assert_eq!(slow.problems, [], "a slow process explains its timeouts");
}

#[test]
fn another_cluster_that_dials_a_member_is_named() {
    assert_eq!(assess("a1", |it| it.claimed_by = Some(ClusterId(7))).problems, []);
    let found = assess("a1", |it| it.claimed_by = Some(ClusterId(8)));
    assert_eq!(defects(&found), []);
    assert!(found.problems[0].text.contains(&ClusterId(8).to_string()), "{found}");
}

#[test]
fn a_failed_tls_handshake_is_blamed_on_neither_the_process_nor_the_network() {
    for is_vouched_for in [false, true] {
        let mut facts = servers(3);
        for node in nodes("a3 p3 l3") {
            facts.answers.insert(node, Err("unknown CA".into()));
            facts.reports.remove(&node);
            facts.tls_failures.insert(node);
            facts.unreached.extend(is_vouched_for.then_some(node));
        }

        let found = Assessment::of(&facts);
        let text = found.defects().map(ToString::to_string).collect::<String>() + &verdict(&found);
        assert!(text.contains("with server h3:1 fails (unknown CA); correct the certificates"), "{text}");
        assert!(!text.contains("down") && !text.contains("network"), "{text}");
    }
}

#[test]
fn without_any_answer_no_member_is_said_to_be_down() {
    let found = Assessment::of(&Facts::new(servers(3).cluster, [].into(), [].into()));
    assert_eq!((found.outage().unwrap().kind, found.unreached.len()), (ProblemKind::NoAnswer, 0));
    assert!(found.problems.iter().all(|it| !it.to_string().contains("are down")), "{:?}", found.problems);
}

#[test]
fn a_cluster_whose_members_could_not_restart_is_not_called_healthy() {
    let found = assess("a1 a2", |it| it.files.as_mut().unwrap().is_unusable = true);
    assert_eq!(defects(&found), []);
    assert_eq!(verdict(&found), "the cluster serves reads and writes, but a1 and a2 couldn't restart");
}
