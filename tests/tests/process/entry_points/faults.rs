//! Random calls, watches and locks at all six entry points, while processes are killed, paused and
//! cut off. Sizes of pages, chunks and buffers are drawn small, and one learner always lags.

use std::cell::Cell;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use rustix::process::Signal;
use synod_client::{AcceptorId, LearnerId, NodeId};
use synod_supervisor::network::Conditions;
use synod_tests::signal;
use tokio::time::sleep;

use super::site::{HOSTS, Site};
use super::visitors::{CALL, prepare, visit};
use super::{times, until};

#[derive(Clone, Copy, Debug)]
enum Fault {
    Kill(NodeId),
    Pause(NodeId),
    Cut(NodeId),
    KillLeader,
    KillGateway(usize),
    Resets(NodeId),
}

#[tokio::test]
async fn i9_d18_a7_all_entry_points_show_one_history_whatever_fails() {
    let _caps = synod_tests::small_caps();
    let mut random = StdRng::seed_from_u64(synod_tests::seed());
    let mut daemons = prepare("entry-points", &mut random);
    daemons.encrypt();
    let mut site = Site::open(daemons).await;
    visit(&mut site, &mut random, inject_faults).await;
}

/// Causes each kind of fault, in a random order. After each, every entry point must answer again.
async fn inject_faults(site: &mut Site, answered: &[(&str, &Cell<u32>)], random: &mut StdRng) {
    let (nodes, learners) = (site.daemons.nodes(), [1, 2].map(|id| NodeId::from(LearnerId(id))));
    for _ in 0..times() {
        let mut faults = [
            Fault::Kill(learners[0]),
            Fault::Kill(learners[1]),
            Fault::Kill(AcceptorId(random.random_range(1..=3)).into()),
            Fault::KillLeader,
            Fault::KillGateway(random.random_range(0..2)),
            Fault::Pause(*nodes.choose(random).unwrap()),
            Fault::Cut(*learners.choose(random).unwrap()),
            Fault::Cut(*HOSTS.choose(random).unwrap()),
            Fault::Resets(*HOSTS.choose(random).unwrap()),
        ];
        faults.shuffle(random);
        for fault in faults {
            println!("{fault:?}");
            site.hears(
                *learners.choose(random).unwrap(),
                Conditions { delay_ms: 30, ..Conditions::default() },
            );
            let before = Vec::from_iter(answered.iter().map(|(_, count)| count.get()));
            for ((name, count), before) in answered.iter().zip(before) {
                until(name, async || (count.get() > before + 1).then_some(())).await;
            }
            suffer(site, fault, Duration::from_millis(random.random_range(200..800))).await;
            site.heal();
        }
    }
}

async fn suffer(site: &mut Site, fault: Fault, time: Duration) {
    match fault {
        Fault::Kill(node) => {
            site.daemons.kill(node);
            sleep(time).await;
            site.start(node);
        }
        Fault::KillLeader => {
            let leader = site.daemons.wait_for_leader().await.0;
            Box::pin(suffer(site, Fault::Kill(leader.into()), time)).await;
        }
        Fault::KillGateway(host) => {
            drop(site.gateways.remove(host));
            let gateway = site.start_gateway(host).await;
            site.gateways.insert(host, gateway);
        }
        Fault::Pause(node) => {
            signal(site.daemons.pids()[&node], Signal::STOP);
            sleep(time).await;
            signal(site.daemons.pids()[&node], Signal::CONT);
        }
        Fault::Cut(party) => {
            site.hears(party, Conditions::SILENT);
            sleep(if HOSTS.contains(&party) { CALL + time } else { time }).await;
        }
        Fault::Resets(host) => {
            site.hears(host, Conditions { reset_bytes: 3_000, ..Conditions::default() });
            sleep(time).await;
        }
    }
}
