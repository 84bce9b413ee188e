//! Follows the advice that `synod status` gives about lost data and a lost quorum.

use synod_admin::membership::{Edit, reconfigure};

use super::*;

async fn fleet_with_a_key(layout: Layout) -> Fleet {
    let fleet = Fleet::form(layout, 3).await;
    until_healthy(&fleet).await;
    fleet.client().put("key", "kept").await.unwrap();
    fleet
}

/// Kills the process of this acceptor, and deletes the acceptor's data. Returns the process.
fn lose_disk(fleet: &mut Fleet, acceptor: &str) -> usize {
    let index = running(fleet, acceptor)[0];
    fleet.kill(index);
    std::fs::remove_dir_all(fleet.directory(index).join(acceptor)).unwrap();
    index
}

async fn status_text(fleet: &Fleet) -> String {
    sleep(SETTLING).await;
    let text = overview(&fleet.file).await.to_string();
    assert!(!text.contains("synod status"), "the status advises itself:\n{text}");
    text
}

async fn assert_key_is_kept(fleet: &Fleet) {
    assert_eq!(fleet.client().get("key").await.unwrap().value.unwrap(), "kept");
}

#[test]
fn the_advised_replacement_repairs_one_lost_disk() {
    for_seeds(async || {
        let mut fleet = fleet_with_a_key(each_of("LAYOUT", &[Layout::Daemons, Layout::Servers])).await;
        lose_disk(&mut fleet, "a3");
        fleet.start_stopped();
        let text = status_text(&fleet).await;
        assert!(text.contains("run `synod admin change --replace a3`"), "{text}");

        let edit = Edit { replace: vec![(AcceptorId(3), None)], ..Edit::default() };
        reconfigure(&fleet.file, &edit, RECOVERY, |_| {}).await.unwrap();
        until_healthy(&fleet).await;
        assert_key_is_kept(&fleet).await;
    });
}

#[test]
fn without_a_quorum_a_replacement_is_advised_only_after_the_advised_start() {
    for_seeds(async || {
        let mut fleet = fleet_with_a_key(Layout::Daemons).await;
        let stopped = running(&fleet, "a2")[0];
        fleet.kill(stopped);
        let emptied = lose_disk(&mut fleet, "a3");
        fleet.restart(emptied);
        let text = status_text(&fleet).await;
        assert!(text.contains("start a2; if lost disks make that") && !text.contains("--replace"), "{text}");

        fleet.restart(stopped);
        let text = status_text(&fleet).await;
        assert!(text.contains("--replace a3"), "{text}");
        assert_key_is_kept(&fleet).await;
    });
}

#[test]
fn the_advised_recovery_rescues_a_cluster_that_has_lost_most_disks() {
    for_seeds(async || {
        let mut fleet = fleet_with_a_key(each_of("LAYOUT", &[Layout::Daemons, Layout::Servers])).await;
        for acceptor in ["a2", "a3"] {
            lose_disk(&mut fleet, acceptor);
        }
        fleet.start_stopped();
        let text = status_text(&fleet).await;
        assert!(text.contains("`synod admin recover`") && !text.contains("--replace"), "{text}");

        let rescue = synod_backup::recovery::examine(&fleet.file, &[], Default::default()).await.unwrap();
        fleet.indices().for_each(|index| fleet.kill(index));
        for index in fleet.indices().filter(|index| fleet.directory(*index).exists()) {
            std::fs::remove_dir_all(fleet.directory(index)).unwrap();
        }
        fleet.start_stopped();
        sleep(Duration::from_secs(1)).await;
        rescue.restore(&fleet.client(), |_| {}).await.unwrap();
        assert_key_is_kept(&fleet).await;
    });
}
