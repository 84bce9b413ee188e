//! Calls that read first and then write undo nothing that others do in between. The host's replies
//! are delayed, so others always come in between.

use futures::future::join_all;
use synod_client::KeyRange;
use synod_gateway::api::etcdserverpb as api;
use synod_supervisor::network::Conditions;
use synod_tests::{DEADLINE, Daemons};

use super::site::{HOSTS, Site};
use super::{in_time, text};

#[tokio::test]
async fn counters_and_puts_that_keep_a_value_bring_no_older_one_back() {
    let site = Site::open(Daemons::prepare("racing", (1, 1, 1), "")).await;
    let (host, counter) = (site.host(0, DEADLINE).await, site.operator.counter("n"));
    let mut changes = site.operator.watch(KeyRange::one("n")).after(Default::default());
    counter.add(1).await.unwrap();
    let keeps = api::PutRequest { key: "n".into(), ignore_value: true, ..Default::default() };
    site.hears(HOSTS[0], Conditions { delay_ms: 20, ..Conditions::default() });
    // One client would combine concurrent additions into one change.
    let library = tokio::sync::Mutex::new(host.library.counter("n"));
    let late = join_all((0..2).map(async |_| {
        let add = async { library.lock().await.add(1).await };
        let gateway = host.gateway.unary::<_, ()>("/etcdserverpb.KV/Put", keeps.clone());
        let (library, command, gateway) = tokio::join!(add, host.command.prints("incr n"), gateway);
        (library.unwrap(), command.unwrap(), gateway.unwrap())
    }));
    let others = async {
        for _ in 0..50 {
            counter.add(1).await.unwrap();
            tokio::time::sleep(super::AGAIN / 5).await;
        }
    };
    in_time("all calls", async { tokio::join!(late, others) }).await;
    let mut sums = Vec::<u32>::new();
    while sums.len() < 57 {
        sums.push(
            text(&in_time("a change", changes.next()).await.unwrap().after.unwrap().value).parse().unwrap(),
        );
    }
    sums.dedup();
    assert_eq!(sums, Vec::from_iter(1..=55));
}
