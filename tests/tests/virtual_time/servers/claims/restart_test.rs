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

/// The number of failed trials in a scrape of this process.
async fn failed_trials(fleet: &Fleet, index: usize) -> usize {
    let text = alerts::scrape(fleet, index).await.unwrap();
    text.lines().filter(|line| line.starts_with("synod_peer_trial_failed{") && line.ends_with(" 1")).count()
}

#[test]
fn the_metrics_follow_the_trial_handshakes_without_a_status() {
    for_seeds(async || {
        let fleet = fleet_for(Layout::Daemons, &[Fault::HalfRenewed]).await;
        let index = running(&fleet, "p1")[0];
        let scrape_after = async |seconds| {
            sleep(Duration::from_secs(seconds)).await;
            failed_trials(&fleet, index).await
        };

        renew(&fleet, index);
        assert_eq!(scrape_after(60).await, 0, "trials run without a scrape");
        assert_eq!(scrape_after(60).await, 3, "a refused certificate goes unnoticed");

        // The last scrape has started trials, which must end before the repair.
        sleep(Duration::from_secs(2)).await;
        fleet.processes.iter().for_each(|process| files::trust_both(&process.file));
        for _ in 0..2 {
            assert_eq!(scrape_after(5).await, 3, "every scrape starts trials");
        }

        scrape_after(60).await;
        assert_eq!(scrape_after(5).await, 0, "a repair goes unnoticed");
    });
}

#[test]
fn a_failed_trial_is_forgotten_when_its_link_is_connected_again() {
    for_seeds(async || {
        let mut fleet = fleet_for(Layout::Daemons, &[Fault::HalfRenewed]).await;
        let [proposer, acceptor] = ["p1", "a1"].map(|role| running(&fleet, role)[0]);
        renew(&fleet, proposer);
        sleep(RECOVERY).await;
        failed_trials(&fleet, proposer).await;
        sleep(Duration::from_secs(2)).await;

        fleet.kill(acceptor);
        files::trust_both(&fleet.processes[acceptor].file);
        sleep(Duration::from_secs(3)).await;
        fleet.restart(acceptor);
        sleep(SETTLING).await;
        assert_eq!(failed_trials(&fleet, proposer).await, 2);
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
