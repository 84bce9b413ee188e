//! A member in etcd's place whose keys outgrow its memory.

use super::etcds::{found, hosts_of};
use super::page;
use crate::for_seeds;
use crate::parameters::Engines;

#[test]
fn a_single_member_serves_and_stays_alive_through_its_move_and_a_forced_start() {
    for_seeds(async || {
        let all = hosts_of::<1>(Engines::Memory);
        let [member] = &all;
        member.segment_bytes.set(1 << 20);
        member.tuning.set(&[("SYNOD_MEMORY_BYTES", "17000000")]);
        found(&all, "").await;
        let is_on_disk = async || page(&member.address(), "/metrics").await.1.contains("engine=\"disk\"");

        let client = synod_client::Client::connect(member.file(), Default::default());
        for number in 0..50 {
            client.put(format!("big/{number}"), vec![7; 200_000]).await.unwrap();
            member.put("last", &number.to_string()).await;
            assert_eq!(page(&member.address(), "/livez").await.0, 200);
        }
        client.close().await.unwrap();
        assert!(is_on_disk().await);
        let last = member.get("last").await;

        // The new cluster's learner begins in memory, and moves while it is loaded.
        member.terminate().await;
        member.restart("--force-new-cluster");
        member.ready().await;
        super::until("the disk engine", is_on_disk).await;
        assert_eq!(member.get("last").await, last);
    });
}
