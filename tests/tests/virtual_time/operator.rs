//! The operator's commands claim only what they have done, also while members are away.

use std::time::Duration;

use synod_admin::ScopedCluster;
use synod_admin::bootstrap::{self, FormError};
use synod_admin::membership::{self, Edit};
use synod_admin::{MoveError, UpgradeError, move_leader, upgrade};
use synod_link::Received;
use synod_protocol::command::AdminCommand;
use synod_protocol::message::{FormStep, ToClient};
use synod_protocol::{AcceptorId, ClusterVersion, Control, DiskId, LearnerId, NodeId, ProposerId};
use synod_tests::DEADLINE;
use tokio::time::sleep;

use crate::steady::Steady;
use crate::{Daemons, for_seeds};

#[test]
fn the_lead_moves_to_the_named_proposer_or_the_command_says_that_it_has_not() {
    for_seeds(async || {
        let mut daemons = Daemons::formed("move-leader", (3, 3, 1)).await;
        let clients = Steady::start(&daemons).await;
        for to in [3, 1, 2].map(ProposerId) {
            let before = daemons.wait_for_leader().await.0;
            let moved = move_leader(&daemons.cluster, Some(to), DEADLINE).await.unwrap();
            assert_eq!((moved, daemons.wait_for_leader().await.0), ((before, to), to), "who leads");
        }
        clients.finish_well().await;
        daemons.kill(ProposerId(3));
        let kept = move_leader(&daemons.cluster, Some(ProposerId(3)), DEADLINE / 10).await;
        assert!(matches!(kept, Err(MoveError::Kept(ProposerId(2), _))), "{kept:?}");
    });
}

#[test]
fn s7_an_upgrade_needs_every_member_and_ends_when_each_disk_has_the_version() {
    for_seeds(async || {
        let settings = "[settings]\ninitial_cluster_version = 2";
        let mut daemons = Daemons::prepare("upgrade", (3, 1, 2), settings).serving().await;
        let versions = async |daemons: &Daemons, node: NodeId| {
            let mut link = synod_tests::connect(&daemons.cluster, node).await.unwrap();
            link.outbox.push_control(&Control::AskVersions);
            link.outbox.drain().await.unwrap();
            loop {
                if let Received::Control(control, _) = link.reader.receive::<ToClient>().await.unwrap()
                    && let Control::Versions(report) = *control
                {
                    return report;
                }
            }
        };
        daemons.kill(LearnerId(2));
        let blocked = upgrade(&daemons.cluster, DEADLINE / 10, |_| {}).await;
        assert!(matches!(blocked, Err(UpgradeError::Blocked(_))), "S7: without l2: {blocked:?}");
        assert_eq!(versions(&daemons, AcceptorId(1).into()).await.known, Some(ClusterVersion::V2));

        daemons.start(LearnerId(2));
        daemons.wait_until_serving().await;
        for node in daemons.nodes() {
            daemons.hosts.link(node, LearnerId(2)).delay(DEADLINE / 100);
        }
        assert_eq!(upgrade(&daemons.cluster, DEADLINE, |_| {}).await.unwrap(), ClusterVersion::NEWEST);
        for node in daemons.nodes() {
            let report = versions(&daemons, node).await;
            assert!(report.known == Some(ClusterVersion::NEWEST) && report.is_durable, "S7: {node} lacks it");
        }
    });
}

#[test]
fn s12_forming_again_changes_nothing_and_fills_no_lost_disk() {
    for_seeds(async || {
        let mut daemons = Daemons::formed("form-again", (3, 1, 1)).await;
        assert!(bootstrap::form(&daemons.cluster, DEADLINE, |_, _| {}).await.unwrap().already);
        daemons.hosts.wipe(AcceptorId(3));
        daemons.start(AcceptorId(3));
        let refused = bootstrap::form(&daemons.cluster, DEADLINE, |_, _| {}).await;
        assert!(matches!(refused, Err(FormError::LostDisk(_))), "S12: with an empty disk: {refused:?}");
    });
}

#[test]
fn a_formation_that_loses_a_race_reports_the_winners_cluster() {
    for_seeds(async || {
        let mut daemons = Daemons::prepare("form-race", (1, 1, 1), "");
        daemons.start(AcceptorId(1));

        let form = || bootstrap::form(&daemons.cluster, DEADLINE, |_, _| {});
        let (one, other) = tokio::join!(form(), form());
        assert_eq!(one.unwrap().cluster, other.unwrap().cluster);
    });
}

#[test]
fn a_refusal_that_no_race_explains_ends_the_formation() {
    for_seeds(async || {
        let mut daemons = Daemons::prepare("form-refused", (3, 1, 1), "");
        for id in [1, 2, 3].map(AcceptorId) {
            daemons.start(id);
            let same_disk = FormStep::Prepare { formation: 7, disk: DiskId(1) };
            ScopedCluster::of(&daemons.cluster).form(id, same_disk, DEADLINE).await.unwrap();
        }

        let refused = bootstrap::form(&daemons.cluster, DEADLINE, |_, _| {}).await;
        assert!(matches!(refused, Err(FormError::Refused { .. })), "the reason is lost: {refused:?}");
    });
}

#[test]
fn m10_a_change_of_members_ends_only_when_the_removed_acceptor_knows() {
    for_seeds(async || {
        let mut daemons = Daemons::formed("slow-leaver", (3, 1, 1)).await;
        let leaver = AcceptorId(1);
        let new = daemons.start_new(AcceptorId(4));
        daemons.hosts.link(ProposerId(1), leaver).delay(DEADLINE / 100);
        let edit = Edit { replace: vec![(leaver, Some(new))], ..Edit::default() };
        membership::reconfigure(&daemons.cluster, &edit, DEADLINE, |_| {}).await.unwrap();
        assert!(!daemons.hosts.is_running(leaver), "M10: {leaver} doesn't know of its removal");
    });
}

#[test]
fn s7_a_new_cluster_has_the_newest_version_though_a_learner_is_down() {
    for_seeds(async || {
        let mut daemons = Daemons::prepare("newest-version", (1, 1, 2), "");
        daemons
            .nodes()
            .into_iter()
            .filter(|node| *node != LearnerId(2).into())
            .for_each(|node| daemons.start(node));
        daemons.form().await;
        let client = daemons.client();
        client.administer(&AdminCommand::ConfirmVersion(ClusterVersion::NEWEST)).await.unwrap();
        client.limit_total_bytes(0).await.unwrap();
    });
}

#[test]
fn status_calls_a_link_cut_only_if_dialing_does_not_mend_it() {
    for_seeds(async || {
        let findings = async |daemons: &Daemons| {
            let slow = synod_admin::overview(&daemons.cluster).await.diagnosis.slow;
            Vec::from_iter(slow.into_iter().map(|finding| finding.text))
        };

        // All have waited for the cluster, so their backoffs are long and end at different times.
        let mut daemons = Daemons::prepare("dialed", (5, 3, 3), "");
        for node in daemons.nodes() {
            daemons.start(node);
        }
        sleep(Duration::from_secs(5)).await;
        daemons.form().await;
        for _ in 0..20 {
            assert_eq!(findings(&daemons).await, [""; 0]);
            sleep(Duration::from_millis(50)).await;
        }

        daemons.hosts.link(LearnerId(3), AcceptorId(2)).cut();
        sleep(Duration::from_secs(10)).await;
        assert_eq!(findings(&daemons).await, ["link a2-l3: both run, but don't reach each other"]);
    });
}
