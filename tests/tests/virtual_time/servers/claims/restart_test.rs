//! The members' restart test keeps the metrics current, and doesn't delay them.

use futures::FutureExt;
use synod_daemon::StartupCheck;

use super::*;

/// The value of the first series whose line begins with `prefix`.
async fn scrape(address: &str, prefix: &str) -> f64 {
    let (_, text) = page(address, "/metrics").await;
    let line = text.lines().find(|line| line.starts_with(prefix));
    line.unwrap_or_else(|| panic!("no {prefix} in\n{text}")).rsplit(' ').next().unwrap().parse().unwrap()
}

#[test]
fn a_scrape_waits_for_no_trial_handshake() {
    for_seeds(async || {
        let fleet = Fleet::form(Layout::Daemons, 3).await;
        until_healthy(&fleet).await;
        let (_host, gateway) = start_gateway(&fleet).await;

        // A trial on this link takes longer than the gateway waits for a learner.
        let [learner, acceptor] =
            ["l3", "a3"].map(|it| &fleet.processes[running(&fleet, it)[0]].machine.host);
        learner.change_route(acceptor, |route| route.delay = Duration::from_secs(2));
        for _ in 0..2 {
            sleep(Duration::from_secs(3)).await;
            let failures = scrape(&gateway, "etcd_network_peer_sent_failures_total{To=\"l3\"}").await;
            assert!(failures < 1.0, "a scrape waits for a trial");
        }
    });
}

#[test]
fn the_metrics_follow_the_cluster_file_without_a_status() {
    for_seeds(async || {
        let mut fleet = Fleet::form(Layout::Daemons, 3).await;
        until_healthy(&fleet).await;
        let index = running(&fleet, "a1")[0];

        fleet.edit_file(index, |text| text + "[");
        sleep(SETTLING).await;
        assert!(scrape("a1.test:7101", "synod_reliable").await < 1.0, "a broken file goes unnoticed");

        assert!(overview(&fleet.file).await.to_string().contains("a restart would fail"));
        fleet.edit_file(index, |text| text);
        sleep(SETTLING).await;
        assert!(scrape("a1.test:7101", "synod_reliable").await > 0.0, "a repair goes unnoticed");
    });
}

#[test]
fn slow_startup_checks_are_not_reported_as_passed() {
    for_seeds(async || {
        let fleet = Fleet::form(Layout::Daemons, 3).await;
        until_healthy(&fleet).await;

        let slow = || sleep(Duration::from_secs(20)).map(|()| Ok(None)).boxed();
        let check = fleet.processes[0].machine.host.enter(|| StartupCheck::register(slow));
        for _ in 0..2 {
            sleep(Duration::from_secs(3)).await;
            let text = overview(&fleet.file).await.to_string();
            assert!(text.contains("didn't finish in time"), "slow checks count as passed: {text}");
        }

        drop(check);
        sleep(RECOVERY).await;
        assert!(!overview(&fleet.file).await.to_string().contains("didn't finish in time"));
    });
}
