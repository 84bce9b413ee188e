//! Random calls, watches and locks at the library and the gateways, under faults that a seed draws.
//! Some outlast every timeout, and some come in pairs. Sizes of pages, chunks and buffers are drawn
//! small, and one learner always lags.

use std::cell::Cell;
use std::time::Duration;

use futures::future::join_all;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use synod_client::{LearnerId, NodeId};
use synod_supervisor::network::Conditions;
use synod_test_cluster::Link;
use tokio::time::sleep;

use super::calls::Change;
use super::site::{HOSTS, Site};
use super::visitors::{prepare, visit};
use super::{times, until};
use crate::Daemons;
use crate::parameters::has_tls;
use crate::seeds::{for_several_seeds, test_name, try_run};

/// How often something fails in one run.
const ROUNDS: usize = 5;

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill(NodeId),
    Stop(NodeId),
    KillLeader,
    KillAll,
    KillGateway(usize),
    Pause(NodeId),
    /// The party hears nothing, isn't heard, or both.
    Deaf(NodeId),
    Mute(NodeId),
    Isolated(NodeId),
    /// One direction of one link.
    Cut(NodeId, NodeId),
    Narrow(NodeId, u64),
    Resets(NodeId),
}

#[test]
fn i9_d18_a7_library_and_gateway_show_one_history_whatever_fails() {
    for_several_seeds(2, async || _ = run().await);
}

#[test]
fn a_seed_repeats_to_the_last_packet() {
    // The second run of a test has the disk engine and no TLS, whose packets vary in length.
    let [first, again] = [2, 2].map(|seed| try_run(&test_name(), seed, 1, &|| Box::pin(run())).0.unwrap());
    assert_eq!(first, again, "something depends on more than the seed: see crates/link/src/host.rs");
    let quiet = async || Daemons::formed("quiet", (1, 1, 1)).await.hosts.traffic_digest();
    let [one, other] = [1, 3].map(|seed| try_run(&test_name(), seed, 0, &|| Box::pin(quiet())).0.unwrap());
    assert_ne!(one, other, "seeds differ");
}

/// Returns a digest of all traffic, and all changes of keys. Runs with TLS also have users.
async fn run() -> (u64, Vec<Change>) {
    let _caps = crate::small_caps();
    let mut random = StdRng::seed_from_u64(crate::seed());
    let mut daemons = prepare("entry-points", &mut random);
    if has_tls() {
        daemons.encrypt();
    }
    let mut site = Site::open(daemons).await;
    let changes = visit(&mut site, &mut random, inject_faults).await;
    (site.daemons.hosts.traffic_digest(), changes)
}

/// Causes random faults. Between them, every entry point must answer again.
pub(super) async fn inject_faults(site: &mut Site, answered: &[(&str, &Cell<u32>)], random: &mut StdRng) {
    for _ in 0..ROUNDS * times() {
        site.hears(
            LearnerId(random.random_range(1..=2)),
            Conditions { delay_ms: 30, ..Conditions::default() },
        );
        let before = Vec::from_iter(answered.iter().map(|(_, count)| count.get()));
        for ((name, count), before) in answered.iter().zip(before) {
            until(name, async || (count.get() > before + 1).then_some(())).await;
        }
        let count = if random.random_ratio(1, 3) { 2 } else { 1 };
        let faults = Vec::from_iter((0..count).map(|_| Fault::draw(site, random)));
        let longest_ms = *[500, 500, 500, 2_500, 2_500, 2_500, 2_500, 13_000].choose(random).unwrap();
        let time = Duration::from_millis(random.random_range(1..longest_ms));
        tracing::info!("{faults:?} for {time:?}");
        for fault in &faults {
            fault.begin(site).await;
        }
        join_all(faults.iter().map(|fault| fault.last(site, time))).await;
        site.heal();
        let hosts = &site.daemons.hosts;
        parties(site).into_iter().flat_map(|party| site.parts(party)).for_each(|host| hosts.resume(host));
        for gateway in site.gateways.iter().filter(|gateway| hosts.tasks_on(gateway.host) == 0) {
            gateway.run(&[]).await;
        }
        site.daemons.start_all();
    }
}

fn parties(site: &Site) -> Vec<NodeId> {
    site.daemons.nodes().into_iter().chain(HOSTS).collect()
}

/// The links between the daemons and a party: to it, or from it.
fn links(site: &Site, party: NodeId, is_inbound: bool) -> Vec<Link> {
    let pair = |node| if is_inbound { site.links(node, party) } else { site.links(party, node) };
    site.daemons.nodes().into_iter().flat_map(pair).collect()
}

impl Fault {
    fn draw(site: &Site, random: &mut StdRng) -> Fault {
        let member = *site.daemons.nodes().choose(random).unwrap();
        let learner = LearnerId(random.random_range(1..=2)).into();
        // What clients talk to fails most often.
        let party = *[member, learner, HOSTS[0], HOSTS[1]].choose(random).unwrap();
        let all = [
            Fault::Kill(member),
            Fault::Kill(learner),
            Fault::Stop(member),
            Fault::KillLeader,
            Fault::KillAll,
            Fault::KillGateway(random.random_range(0..2)),
            Fault::Pause(party),
            Fault::Deaf(party),
            Fault::Mute(party),
            Fault::Isolated(party),
            Fault::Cut(party, member),
            Fault::Cut(member, party),
            Fault::Resets(party),
            Fault::Narrow(party, random.random_range(2_000..50_000)),
        ];
        // The lengths of TLS's signatures are random, and on a narrow link they would shift times.
        *all[..all.len() - usize::from(site.is_encrypted())].choose(random).unwrap()
    }

    async fn begin(self, site: &Site) {
        let hosts = &site.daemons.hosts;
        let cut = |links: Vec<Link>| links.into_iter().for_each(|link| _ = link.cut());
        match self {
            Fault::Kill(node) => hosts.stop(node),
            Fault::Stop(node) if hosts.is_running(node) => {
                hosts.resume(node);
                hosts.shut_down(node).await;
            }
            Fault::KillLeader => site.daemons.leader().await.into_iter().for_each(|(id, _)| hosts.stop(id)),
            Fault::KillAll => hosts.members().for_each(|node| hosts.stop(node)),
            Fault::KillGateway(host) => hosts.stop(site.gateways[host].host),
            Fault::Pause(party) => site.parts(party).into_iter().for_each(|host| hosts.pause(host)),
            Fault::Deaf(party) => cut(links(site, party, true)),
            Fault::Mute(party) => cut(links(site, party, false)),
            Fault::Isolated(party) => {
                cut(links(site, party, true).into_iter().map(Link::both_ways).collect())
            }
            Fault::Cut(from, to) => cut(site.links(from, to)),
            Fault::Narrow(party, bytes_per_s) => {
                links(site, party, true)
                    .into_iter()
                    .for_each(|link| _ = link.both_ways().narrow(bytes_per_s));
            }
            Fault::Stop(_) | Fault::Resets(_) => {}
        }
    }

    async fn last(self, site: &Site, time: Duration) {
        for _ in 0..8 {
            if let Fault::Resets(party) = self {
                links(site, party, true).iter().for_each(|link| _ = link.reset());
            }
            sleep(time / 8).await;
        }
    }
}
