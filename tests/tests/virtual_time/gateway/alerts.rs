//! In an outage, the metrics with etcd's names move as etcd's alerts expect. Counters of calls
//! belong to the process, so the process tests have them.

use std::time::Duration;

use hyper::Request;
use synod_protocol::AcceptorId;
use tokio::time::sleep;

use super::server::Gateway;
use crate::{Daemons, for_seeds, http};

/// The sum of the samples that begin with `name`.
async fn scrape(gateway: &Gateway, name: &str) -> f64 {
    let page = http::text(http::send(gateway.address(), Request::get("/metrics"), String::new()).await).await;
    let samples = page.lines().filter(|line| line.starts_with(name));
    samples.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
}

#[test]
fn lost_acceptors_count_as_down() {
    for_seeds(async || {
        let mut daemons = Daemons::formed("alerts", (3, 1, 1)).await;
        [2, 3].into_iter().for_each(|id| daemons.kill(AcceptorId(id)));
        // This gateway has never reached them.
        let gateway = Gateway::start(&daemons).await;
        sleep(Duration::from_secs(10)).await;
        assert_eq!(scrape(&gateway, "etcd_server_has_leader").await, 0.0);
        assert_eq!(scrape(&gateway, "synod_release_info").await, 1.0, "the release isn't named");
        let failures = r#"etcd_network_peer_sent_failures_total{To="a3"}"#;
        let before = scrape(&gateway, failures).await;
        sleep(Duration::from_secs(200)).await;
        assert!((scrape(&gateway, failures).await - before) / 200.0 > 0.01, "etcdMembersDown stays silent");
    });
}

#[test]
fn of_gateways_that_advertise_one_url_one_is_the_leader() {
    for_seeds(async || {
        let daemons = Daemons::formed("one-url", (1, 1, 1)).await;
        let mut gateways = Vec::new();
        for _ in 0..3 {
            gateways.push(Gateway::start_with(&daemons, &["--advertise-client-urls", "http://all:1"]).await);
        }
        while !gateways.is_empty() {
            sleep(Duration::from_secs(10)).await;
            let mut leads = Vec::new();
            for gateway in &gateways {
                leads.push(scrape(gateway, "etcd_server_is_leader").await);
            }
            assert_eq!(leads.iter().sum::<f64>(), 1.0, "{leads:?}");
            gateways.remove(leads.iter().position(|leads| *leads == 1.0).unwrap());
        }
    });
}
