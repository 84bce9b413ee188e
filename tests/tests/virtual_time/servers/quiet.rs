//! A warning means that somebody should look: routine work logs none, and a lasting trouble does.

use std::time::Duration;

use tokio::time::sleep;

use super::etcds::{Etcd, hosts};
use super::until;
use crate::seeds::for_several_seeds;

/// All but the one about these tests' open ports.
fn warnings(member: &Etcd) -> Vec<String> {
    let is_loud =
        |line: &&str| (line.contains("WARN") || line.contains("ERROR")) && !line.contains("isn't encrypted");
    member.log().lines().filter(is_loud).map(String::from).collect()
}

#[test]
fn a_start_a_join_and_a_stop_log_no_warning_but_a_peer_that_stays_away_does() {
    for_several_seeds(2, async || {
        let all = hosts::<4>();
        for member in &all[..3] {
            member.start_new(&all[..3], "");
            sleep(Duration::from_secs(2)).await;
        }
        all[0].ready().await;
        all[0].bring_in(&all[3]).await;

        for member in &all {
            member.terminate().await;
            sleep(Duration::from_secs(2)).await;
            member.restart("");
            member.ready().await;
        }
        for member in &all[1..] {
            member.terminate().await;
        }
        assert_eq!(all.each_ref().map(warnings).concat(), [""; 0]);

        until("a warning", async || warnings(&all[0]).concat().contains("can't connect to a peer")).await;
    });
}
