//! Tests what Synod claims about its health by acting on it, as an operator would.
//!
//! Each seed draws a degraded cluster and lets it settle. Then these must hold:
//!
//! 1. If the assessment or the dashboard says that writes or reads work, one succeeds.
//! 2. If something may fail, the cluster serves without it, even after the rest has restarted.
//! 3. If every probe passes and no link is broken, the same holds for any one member.
//! 4. A member that only the observer can't reach causes no outage, and a dead gateway is named.
//! 5. Once the faults are repaired, everything reports itself healthy.

mod advice;
mod alerts;
mod corrupt_journal;
mod files;
mod fleet;
mod restart_test;

use std::time::Duration;

use synod_admin::monitor::{Monitor, Severity};
use synod_admin::status::ProblemKind;
use synod_admin::{Overview, overview};
use synod_gateway::ListenConfig;
use synod_gateway::Server;
use synod_link::host::{self, Host};
use synod_protocol::{AcceptorId, NodeId};
use tokio::time::{Instant, sleep};
use tracing::info;

use super::page;
use crate::parameters::each_of;
use crate::seeds::{folder, for_seeds, for_several_seeds};
use fleet::{Fleet, Layout, SEGMENT_BYTES, run_server};

/// The time in which the processes must notice a fault.
const SETTLING: Duration = Duration::from_secs(8);
/// The time in which every alarm must clear.
const RECOVERY: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    // The first three need a working cluster, so faults are injected in this order.
    DeadGateway,
    FullDisk,
    FullStore,
    OwnName,
    PeerName,
    EditedFile,
    /// Some processes have certificates from a new CA, which not all others trust yet.
    HalfRenewed,
    Crash,
    Partition,
    LearnersCutOff,
    OneWayCuts,
    /// The machine that runs `synod status` reaches only some processes.
    CutOffObserver,
}

fn below(bound: usize) -> usize {
    host::random::<u32>() as usize % bound
}

/// A random choice of `count` items.
fn some<T>(items: impl IntoIterator<Item = T>, count: usize) -> Vec<T> {
    let mut items = Vec::from_iter(items);
    (0..count.min(items.len())).map(|_| items.swap_remove(below(items.len()))).collect()
}

fn cut(fleet: &Fleet, from: usize, to: usize) {
    let [from, to] = [from, to].map(|index| &fleet.processes[index].machine.host);
    from.change_route(to, |route| route.is_cut = true);
}

fn partition(fleet: &Fleet, side: &[usize]) {
    for outside in fleet.indices().filter(|index| !side.contains(index)) {
        for &inside in side {
            cut(fleet, inside, outside);
            cut(fleet, outside, inside);
        }
    }
}

/// The running processes with a role whose name begins with `prefix`.
fn running(fleet: &Fleet, prefix: &str) -> Vec<usize> {
    let has_role =
        |index: usize| fleet.processes[index].roles.iter().any(|it| it.to_string().starts_with(prefix));
    fleet.indices().filter(|index| fleet.is_running(*index) && has_role(*index)).collect()
}

/// Restarts a process that can't resolve the name of `node`.
fn restart_without_name(fleet: &mut Fleet, index: usize, node: NodeId) {
    fleet.processes[index].machine.host.set_failing_names([fleet.layout.name(node)].into());
    fleet.restart(index);
}

/// Edits the cluster file of a running process, in a way that may keep it from restarting.
fn edit_file(fleet: &mut Fleet, index: usize) {
    let role = some(fleet.processes[index].roles.clone(), 1)[0];
    let own_address = fleet.layout.address(role);
    let peer_address = some(fleet.file.nodes(), 1)[0].1.to_string();
    Host::add().add_name("elsewhere.test");

    let kind = below(7);
    info!(kind, %role, "the test edits a cluster file");
    fleet.edit_file(index, |text| match kind {
        0 => text + "[",
        1 => text + "[limits]\nvalue_bytes = 5000",
        2 => text.replace(&own_address, "elsewhere.test:7101"),
        3 => text.replace(&own_address, &own_address.replace(":71", ":72")),
        4 => text.replace(&peer_address, "elsewhere.test:7101"),
        5 => text.replace("name = \"x\"", "name = \"y\""),
        _ => text + "# Only a comment.",
    });
}

/// Gives a running process certificates from the new CA, whether or not the others trust it.
fn renew(fleet: &Fleet, index: usize) {
    let process = &fleet.processes[index];
    files::trust_both(&process.file);
    process.roles.iter().for_each(|role| files::renew(&process.file, &role.to_string()));
}

/// Runs a gateway on a new host. Returns the host and the gateway's address.
async fn start_gateway(fleet: &Fleet) -> (Host, String) {
    let host = Host::add();
    let address = format!("{}:2399", host.address());

    let (file, listen) = (fleet.file.clone(), address.clone());
    host.spawn(async move {
        Server::bind(&file, vec![ListenConfig::new(&file, &listen)], Default::default())
            .await
            .unwrap()
            .serve()
            .await
    });
    sleep(Duration::from_secs(3)).await;
    (host, address)
}

/// Runs a gateway that the operator's file lists, and kills it.
async fn start_and_kill_gateway(fleet: &mut Fleet) {
    let (host, address) = start_gateway(fleet).await;
    fleet.file.gateways.push(address);
    until_healthy(fleet).await;
    host.crash();
}

/// The status as seen from a machine that reaches only some of the running processes.
async fn overview_from_afar(fleet: &Fleet) -> Overview {
    let observer = Host::add();
    let up = running(fleet, "");
    let count = 1 + below(up.len().max(2) - 1);
    for index in some(up, count) {
        info!(roles = ?fleet.processes[index].roles, "the observer doesn't reach");
        observer.change_route(&fleet.processes[index].machine.host, |route| route.is_cut = true);
    }

    let file = fleet.file.clone();
    observer.spawn(async move { overview(&file).await }).await.unwrap()
}

async fn inject(fleet: &mut Fleet, fault: Fault) {
    let count = fleet.processes.len();
    let [victim, peer] = some(fleet.indices(), 2)[..] else { unreachable!() };
    info!(?fault, victim = ?fleet.processes[victim].roles, "the test injects");

    match fault {
        Fault::DeadGateway => start_and_kill_gateway(fleet).await,
        Fault::EditedFile => {
            some(fleet.indices(), 1 + below(2)).into_iter().for_each(|it| edit_file(fleet, it))
        }
        Fault::HalfRenewed => {
            files::trust_both(&fleet.file);
            for index in some(fleet.indices(), below(count)) {
                files::trust_both(&fleet.processes[index].file);
            }
            for index in some(fleet.indices(), 1 + below(count / 2 + 1)) {
                renew(fleet, index);
            }
        }
        // The observer's host exists only while it asks for the status.
        Fault::CutOffObserver => {}
        Fault::FullDisk => {
            fleet.set_disk_faults(victim, "");
            fleet.restart(victim);
            sleep(Duration::from_secs(1)).await;
            fleet.set_disk_faults(victim, "full");

            // An acceptor first uses up the space that it has preallocated.
            let client = fleet.client();
            for _ in 0..8 {
                client.put("filler", vec![0; SEGMENT_BYTES / 2]).await.unwrap();
            }
        }
        Fault::FullStore => {
            let client = fleet.client();
            client.put("filler", vec![0; 990]).await.unwrap();
            client.limit_total_bytes(if host::random() { 500 } else { 1_050 }).await.unwrap();
            client.put("key", vec![0; 100]).await.unwrap_err();
        }
        Fault::OwnName => restart_without_name(fleet, victim, fleet.processes[victim].roles[0]),
        Fault::PeerName => restart_without_name(fleet, victim, fleet.processes[peer].roles[0]),
        Fault::Crash => some(fleet.indices(), 1 + below(count / 3)).into_iter().for_each(|it| fleet.kill(it)),
        Fault::Partition => partition(fleet, &some(fleet.indices(), 1 + below(count / 2))),
        Fault::LearnersCutOff => partition(fleet, &some(running(fleet, "l"), 2 + below(3) / 2)),
        Fault::OneWayCuts => {
            for _ in 0..=below(count * count / 4) {
                let ends = some(fleet.indices(), 2);
                cut(fleet, ends[0], ends[1]);
            }
        }
    }
}

/// A cluster that may have grown or replaced a member, which leaves stale cluster files.
async fn draw_fleet(layout: Layout) -> Fleet {
    let history = below(6);
    let mut fleet = Fleet::form(layout, if history == 0 { 1 } else { 3 }).await;
    match history {
        0 => fleet.grow(3).await,
        1 => fleet.grow(4).await,
        2 => {
            fleet.grow(4).await;
            fleet.remove_first().await;
        }
        _ => {}
    }
    until_healthy(&fleet).await;
    fleet
}

async fn fleet_for(layout: Layout, faults: &[Fault]) -> Fleet {
    if !faults.contains(&Fault::HalfRenewed) {
        return draw_fleet(layout).await;
    }

    let fleet = Fleet::form_encrypted(layout).await;
    until_healthy(&fleet).await;
    fleet
}

async fn until_healthy(fleet: &Fleet) {
    let began = Instant::now();
    loop {
        sleep(Duration::from_secs(1)).await;
        let seen = overview(&fleet.file).await;
        let is_clear = seen.assessment.problems.iter().all(|problem| problem.kind == ProblemKind::StaleFile);
        if is_clear && fleet.are_all_healthy().await {
            let is_redundant = seen.assessment.spare.hosts > Some(0);
            return assert!(is_redundant || !seen.assessment.problems.is_empty(), "a false alarm:\n{seen}");
        }
        assert!(began.elapsed() < RECOVERY, "a false alarm: {:?}\n{seen}", seen.defects());
    }
}

async fn mood(file: &synod_protocol::Cluster) -> Severity {
    let monitor = Monitor::start(file.clone());
    sleep(Duration::from_millis(1_200)).await;
    monitor.dashboard().verdict.mood
}

/// Sets of processes that may fail according to `synod status`.
fn dispensable(fleet: &Fleet, seen: &Overview) -> Vec<Vec<usize>> {
    let assessment = &seen.assessment;
    let host_of = |node: &NodeId| fleet.file.address(*node).unwrap().split(':').next().unwrap().to_string();
    let is_named = |index: &usize| {
        fleet.processes[*index].roles.iter().any(|role| assessment.hosts_may_fail.contains(&host_of(role)))
    };

    let mut sets = Vec::new();
    if fleet.layout == Layout::Daemons {
        // Without any proposer or learner, this count is only about the quorum.
        sets.push(some(
            running(fleet, "a"),
            seen.status.acceptors.more_failures.min(assessment.may_fail.len()),
        ));
        sets.push(some(running(fleet, "p"), assessment.spare.proposers));
        sets.push(some(running(fleet, "l"), seen.status.learners.more_failures));
    }
    sets.push(some(fleet.indices().filter(is_named), 1));
    sets.push(some(running(fleet, ""), assessment.spare.hosts.unwrap()));
    sets.retain(|set| !set.is_empty());
    sets
}

/// Kills the `victims`, and checks that the others serve, perhaps after a restart.
async fn act_on(fleet: &mut Fleet, claim: &str, victims: &[usize], may_restart: bool) {
    let roles = Vec::from_iter(victims.iter().flat_map(|index| fleet.processes[*index].roles.clone()));
    let restarts = may_restart && host::random();
    info!(?roles, restarts, "the test kills");
    victims.iter().for_each(|index| fleet.kill(*index));
    if restarts {
        running(fleet, "").into_iter().for_each(|index| fleet.restart(index));
    }

    // Even a full store accepts a delete.
    let client = fleet.client();
    let written = client.delete("key").await;
    assert!(written.is_ok(), "no write without {roles:?} (restart: {restarts}), although {claim}");
    let read = client.get("key").await;
    assert!(read.is_ok(), "no read without {roles:?} (restart: {restarts}), although {claim}");
}

/// Checks that the status reports these faults as what they are.
fn check_report(fleet: &Fleet, faults: &[Fault], seen: &Overview, state: &str) {
    let assessment = &seen.assessment;
    let defects = Vec::from_iter(assessment.defects().map(|problem| problem.kind));
    assert!(!state.contains("synod status"), "the status advises itself: {state}");
    assert!(state.lines().last().unwrap().starts_with("verdict "), "{state}");
    assert!(
        faults.contains(&Fault::CutOffObserver) || assessment.unreached.is_empty(),
        "a failed member is taken for unreached: {state}"
    );

    if faults.contains(&Fault::DeadGateway) {
        let address = fleet.file.gateways.last().unwrap();
        let is_named = assessment.problems.iter().any(|problem| problem.text.contains(address));
        assert!(is_named, "a dead gateway isn't named: {state}");
    }
    match faults {
        [Fault::DeadGateway] => assert_eq!(defects, [ProblemKind::Gateway], "{state}"),
        [Fault::CutOffObserver] => assert_eq!(defects, [ProblemKind::Unreached], "a false outage: {state}"),
        [Fault::EditedFile | Fault::HalfRenewed] => assert!(assessment.writes, "a false outage: {state}"),
        _ => {}
    }
}

async fn check_claims(mut fleet: Fleet, faults: &[Fault]) {
    for fault in faults {
        inject(&mut fleet, *fault).await;
    }
    sleep(SETTLING).await;

    let observe = async {
        if faults.contains(&Fault::CutOffObserver) {
            overview_from_afar(&fleet).await
        } else {
            overview(&fleet.file).await
        }
    };
    let (seen, mood, all_pass) = tokio::join!(biased; observe, mood(&fleet.file), fleet.are_all_healthy());
    let state = format!("{faults:?}\n{seen}");
    check_report(&fleet, faults, &seen, &state);

    // If members are unreached, the status only presumes that they work, and says so.
    let is_certain = seen.assessment.unreached.is_empty();
    if seen.assessment.reads && is_certain {
        assert!(fleet.client().get("key").await.is_ok(), "reads are said to work: {state}");
    }
    if (seen.assessment.writes && is_certain) || mood != Severity::Bad {
        assert!(fleet.client().put("key", vec![0; 100]).await.is_ok(), "writes are said to work: {state}");
    }

    // The promise of the probes assumes intact links, and doesn't cover stale files.
    let has_all_links = faults
        .iter()
        .all(|it| matches!(it, Fault::FullDisk | Fault::FullStore | Fault::OwnName | Fault::Crash));
    let has_current_files =
        fleet.layout != Layout::Daemons || fleet.processes.iter().all(|it| it.file.acceptors.len() > 1);
    if all_pass && has_all_links && (fleet.layout == Layout::TwoNames || host::random()) {
        let victim = some(fleet.indices(), 1);
        act_on(&mut fleet, &format!("every probe passes: {state}"), &victim, has_current_files).await;
    } else if let Some(victims) = some(dispensable(&fleet, &seen), 3).into_iter().max_by_key(Vec::len) {
        // Larger sets are preferred, because they are the likeliest to be wrong.
        act_on(&mut fleet, &format!("they may fail: {state}"), &victims, true).await;
    }

    info!("the test repairs");
    fleet.repair();
    if faults.contains(&Fault::DeadGateway) {
        fleet.file.gateways.pop();
    }
    if faults.contains(&Fault::FullStore) {
        fleet.client().limit_total_bytes(0).await.unwrap();
    }
    until_healthy(&fleet).await;
}

#[test]
fn health_claims_hold_when_acted_on() {
    use Fault::*;
    for_several_seeds(36, async || {
        let layout = each_of("LAYOUT", &[Layout::Daemons, Layout::Servers, Layout::TwoNames, Layout::Etcd]);
        let mut kinds = vec![FullDisk, FullStore, Crash, Partition, OneWayCuts, CutOffObserver];
        kinds.extend(match layout {
            Layout::Daemons => vec![PeerName, LearnersCutOff, LearnersCutOff, OneWayCuts],
            Layout::Servers => vec![PeerName, OwnName],
            Layout::TwoNames => vec![PeerName, OwnName, OwnName, OwnName],
            Layout::Etcd => vec![],
        });
        if layout != Layout::Etcd {
            kinds.extend([EditedFile, EditedFile, HalfRenewed, HalfRenewed, DeadGateway]);
        }
        let mut faults = some(kinds, [0, 1, 1, 1, 1, 2, 2, 3][below(8)]);
        faults.sort();
        faults.dedup();

        check_claims(fleet_for(layout, &faults).await, &faults).await;
    });
}

#[test]
fn the_status_sees_past_open_connections_and_its_own_view() {
    use Fault::*;
    for_seeds(async || {
        let layout = each_of("LAYOUT", &[Layout::Daemons, Layout::Servers]);
        let faults = [each_of("FAULT", &[DeadGateway, EditedFile, HalfRenewed, CutOffObserver])];
        check_claims(fleet_for(layout, &faults).await, &faults).await;
    });
}

#[test]
fn a_listed_address_fails_the_check_only_if_it_was_a_gateway() {
    for_seeds(async || {
        let mut fleet = Fleet::form(Layout::Daemons, 3).await;
        let mut dead = Vec::new();
        for _ in 0..2 {
            start_and_kill_gateway(&mut fleet).await;
            dead.extend(fleet.file.gateways.pop());
            sleep(SETTLING).await;
        }

        // The dead gateways may have been listed under this name.
        fleet.file.gateways = vec!["balancer.test:2379".into()];
        let seen = overview(&fleet.file).await;
        assert!(seen.defects().concat().contains("all gateways are down"), "the check passes: {seen}");

        start_gateway(&fleet).await;
        let seen = overview(&fleet.file).await;
        assert!(seen.defects().is_empty() && seen.to_string().contains("balancer.test"), "{seen}");

        fleet.file.gateways = dead;
        assert_eq!(overview(&fleet.file).await.defects().len(), 2, "an earlier gateway is forgotten");
    });
}

#[test]
fn only_its_own_unresolved_role_makes_a_server_unhealthy() {
    for_seeds(async || {
        let mut fleet = Fleet::form(Layout::TwoNames, 3).await;
        until_healthy(&fleet).await;
        for index in [0, 1] {
            restart_without_name(&mut fleet, index, AcceptorId(1).into());
        }
        sleep(SETTLING).await;
        let health = page("s1.test:2379", "/health").await.1;
        assert!(health.contains("a1 isn't ready: its host name"), "the probe ignores a1's name: {health}");
        assert!(fleet.is_healthy(1).await, "a peer's name fails the probe");

        fleet.repair();
        until_healthy(&fleet).await;
    });
}

#[test]
fn a_probe_can_exclude_a_full_disk_but_not_a_member_that_has_never_voted() {
    for_seeds(async || {
        let code = async |query: &str| page("s1.test:7101", &format!("/readyz?{query}")).await.0;
        let mut fleet = Fleet::form(Layout::Servers, 3).await;
        fleet.set_disk_faults(0, "");
        fleet.restart(0);
        sleep(SETTLING).await;
        until_healthy(&fleet).await;

        fleet.set_disk_faults(0, "full");
        for _ in 0..16 {
            fleet.client().put("filler", vec![0; SEGMENT_BYTES / 2]).await.unwrap();
        }
        sleep(SETTLING).await;
        assert_eq!([code("").await, code("strict").await], [503, 503]);
        assert_eq!(code("strict&exclude=full_disk").await, 200);

        for (index, verdict) in [(1, 200), (2, 503)] {
            fleet.kill(index);
            sleep(SETTLING).await;
            assert_eq!(code("strict&exclude=full_disk").await, verdict, "with {index} peers down");
        }
        fleet.start_stopped();

        fleet.restart(0);
        sleep(SETTLING).await;
        assert!(fleet.is_healthy(1).await);
        assert_eq!(code("strict&exclude=full_disk").await, 503, "a rollout would go on without its vote");
    });
}

#[test]
fn cut_off_daemons_are_reported_as_such() {
    for_seeds(async || {
        let fleet = Fleet::form(Layout::Daemons, 3).await;
        until_healthy(&fleet).await;
        partition(&fleet, &[running(&fleet, "a1"), running(&fleet, "l")].concat());
        sleep(SETTLING).await;

        assert_eq!(page("a1.test:7101", "/readyz").await.0, 200);
        assert_eq!(page("a1.test:7101", "/readyz?strict").await.0, 503);
        assert_eq!(page("a2.test:7101", "/readyz?strict").await.0, 200);
        assert_eq!(mood(&fleet.file).await, Severity::Bad);

        let text = overview(&fleet.file).await.to_string();
        assert_eq!(text.lines().filter(|line| line.starts_with("cut")).count(), 1, "{text}");
        let error = fleet.client().with_deadline(Duration::from_secs(5)).put("a", "b").await.unwrap_err();
        assert!(error.to_string().contains("the learners didn't reply"), "{error}");
    });
}

#[test]
fn an_old_file_fails_the_check_only_if_it_leads_to_another_cluster_too() {
    for_seeds(async || {
        let mut fleet = Fleet::form(Layout::Servers, 3).await;
        let old = fleet.file.clone();
        fleet.grow(4).await;
        fleet.remove_first().await;
        until_healthy(&fleet).await;
        assert_eq!(overview(&old).await.defects(), [""; 0]);
        assert_eq!(mood(&old).await, Severity::Good, "the dashboard misses a former member");

        let other = Layout::Servers.file(1);
        let host = Host::add();
        host.add_name("s1.test");
        host.spawn(run_server(other.clone(), folder().join("other")));
        sleep(Duration::from_secs(1)).await;
        synod_admin::bootstrap::form(&other, RECOVERY, |_, _| {}).await.unwrap();

        assert!(overview(&old).await.defects().concat().contains("another cluster answers at s1.test"));
        assert_eq!(overview(&fleet.file).await.defects(), [""; 0]);
    });
}
