//! Nothing leaks (I14). Hundreds of rounds acquire and release all that a client can have, on small
//! limits. Then each process must have given back what it took.
//!
//! Keys and values are large: so whatever keeps one of them in each round shows in the memory.

use std::collections::BTreeMap;
use std::time::Instant;

use futures::StreamExt;
use synod_client::{KeyRange, LearnerId};
use synod_supervisor::resource_usage::ResourceUsage;
use synod_tests::{DEADLINE, Daemons};

use super::calls::{Call, span};
use super::site::{Host, Site};
use super::{AGAIN, End, EntryPoint, LINES, in_time, times};
use crate::learners::learner;

const TUNING: &str = "[tuning]\nsegment_bytes = 262144\ncheckpoint_bytes = 524288\npin_bytes = 4194304\n\
    learner_tail_bytes = 131072\nacceptor_cache_bytes = 131072\nhistory_bytes = 2097152\n\
    engine_cache_bytes = 1048576\nchunk_bytes = 65536\nsnapshot_keep_ms = 500\nsession_ttl_ms = 3600000";
/// Rounds after which all buffers are full, and rounds after that.
const ROUNDS: (usize, usize) = (40, 160);
const VALUE_BYTES: usize = 64 << 10;

async fn round(site: &Site, lasting: &Host, number: usize) {
    let passing = site.host(0, DEADLINE).await;
    let host = if number % 4 < 2 { lasting } else { &passing };
    let entry_points: [&dyn EntryPoint; 2] =
        [&host.gateway, if number % 20 == 3 { &host.command } else { &host.library }];
    for (side, entry_point) in entry_points.into_iter().enumerate() {
        // One entry point overwrites its keys; the other one's are always new.
        let key = |age: usize| format!("k{side}-{}", (number + 3 - age) % [5, usize::MAX][side]);
        let call = async |call| entry_point.call(&call).await.unwrap();
        let put = call(Call::Put(key(0), "v".repeat(VALUE_BYTES))).await.changed.unwrap();
        let mut watch = entry_point.watch(span("k", "l"), put - 1);
        watch.next().await.unwrap();
        let others = async {
            call(Call::Delete(key(3))).await;
            if number % 2 == side {
                call(Call::List { keys: span("k", "l"), limit: Some(1), reverse: false, at: Some(put) })
                    .await;
            } else {
                (entry_point.hold(LINES[number / 4 % 2], "line", 3).await.unwrap().end)(End::GiveUp).await;
            }
        };
        // These keys never change, so their watch waits when it is cancelled.
        let quiet = entry_point.watch(span("q", &"r".repeat(VALUE_BYTES)), put);
        futures::stream::select(watch, quiet).take_until(others).count().await;
    }
    host.library.list(KeyRange::prefix("k")).next().await.unwrap();
    if number.is_multiple_of(40) {
        host.command.prints("backup saved --force").await.unwrap();
    }
}

fn count(site: &Site) -> BTreeMap<String, ResourceUsage> {
    let daemons = site.daemons.pids().into_iter().map(|(node, pid)| (node.to_string(), pid));
    let all = daemons.chain([("gateway".into(), site.gateways[0].process.id())]);
    all.map(|(name, pid)| (name.clone(), ResourceUsage::of(pid, &site.daemons.folder.join(name)))).collect()
}

/// The resources that have leaked, as sentences.
async fn leaked(site: &Site, before: &BTreeMap<String, ResourceUsage>) -> Vec<String> {
    // Each thread of the gateway has a session, and connections for two clients.
    let cores = std::thread::available_parallelism().unwrap().get() as u64;
    let mut leaked = Vec::new();
    for (name, now) in count(site) {
        let ResourceUsage { memory_bytes, sockets, threads, .. } = before[&name];
        let max = ResourceUsage {
            memory_bytes: memory_bytes + ((4 + cores) << 20),
            disk_bytes: 10 << 20,
            files: 60,
            open_files: 40 + 4 * cores,
            sockets: sockets + 4 + 4 * cores,
            threads: threads + 8,
        };
        leaked.extend(now.excess_over(&max).map(|excess| format!("{name} has {excess}")));
    }
    let leases = site.operator.leases().await.unwrap().len();
    for id in [1, 2].map(LearnerId) {
        let status = learner(&site.daemons, id).await;
        if !status
            .as_ref()
            .is_some_and(|it| it.sessions <= cores + 8 && it.keys == 6 && it.serving.is_none() && leases == 0)
        {
            leaked.push(format!("{id} has {leases} leases, and {status:?}"));
        }
    }
    leaked
}

#[tokio::test]
async fn i14_no_entry_point_leaks_resources() {
    let site = Site::open(Daemons::prepare("bounded", (1, 1, 2), TUNING)).await;
    let (lasting, mut before) = (site.host(0, DEADLINE).await, BTreeMap::new());
    for number in 0..ROUNDS.0 + times() * ROUNDS.1 {
        if number == ROUNDS.0 {
            before = count(&site);
        }
        in_time("I14: a round", round(&site, &lasting, number)).await;
    }
    let ended = Instant::now();
    while let leaked @ [_, ..] = &leaked(&site, &before).await[..] {
        assert!(ended.elapsed() < DEADLINE, "I14: {}", leaked.join("; "));
        tokio::time::sleep(4 * AGAIN).await;
    }
    count(&site).iter().for_each(|(name, now)| println!("{name}: from {:?} to {now:?}", before[name]));
}
