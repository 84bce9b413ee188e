//! S12: a process that doesn't belong here doesn't vote, and says what to do.

use synod_protocol::message::{Formation, Status};
use synod_protocol::{AcceptorId, LearnerId, NodeId, ProposerId};
use synod_tests::{DEADLINE, connect, says};

use crate::learners::{TUNING, put, wait_until_synced};
use crate::{Daemons, for_seeds};

const A1: AcceptorId = AcceptorId(1);
const A2: AcceptorId = AcceptorId(2);

#[test]
fn s12_an_acceptor_with_an_empty_directory_does_not_vote_and_says_what_to_do() {
    for_seeds(async || {
        let mut daemons = Daemons::formed("empty-directory", (3, 1, 1)).await;
        daemons.kill(A1);
        std::fs::remove_dir_all(daemons.data_dir(A1)).unwrap();
        let logged_before = daemons.log(A1).len();
        daemons.start(A1);
        let status = daemons.wait_for("a1 to answer", async |daemons| daemons.status(A1).await).await;
        assert!(
            matches!(&status, Status::Acceptor(acceptor) if acceptor.formation == Formation::Empty && acceptor.promised.is_none()),
            "{status:?}"
        );
        daemons
            .wait_for("a1 to say what to do", async |daemons| {
                let log = daemons.log(A1)[logged_before..].to_lowercase();
                (log.contains("form") && log.contains("vote")).then_some(())
            })
            .await;
        // The cluster was formed with a1's old disk, and can't be formed again with the new one.
        let refused = synod_admin::bootstrap::form(&daemons.cluster, DEADLINE, |_, _| {})
            .await
            .unwrap_err()
            .to_string();
        says(&refused, &["a1"]);
        let status = daemons.status(A1).await;
        assert!(matches!(status, Some(Status::Acceptor(acceptor)) if acceptor.formation == Formation::Empty));
    });
}

#[test]
fn s12_an_acceptor_with_a_foreign_directory_refuses_to_start() {
    for_seeds(async || {
        let mut daemons = Daemons::formed("foreign-directory", (3, 1, 1)).await;
        daemons.kill(A1);
        daemons.kill(A2);
        std::fs::remove_dir_all(daemons.data_dir(A1)).unwrap();
        std::fs::rename(daemons.data_dir(A2), daemons.data_dir(A1)).unwrap();
        daemons.start(A1);
        let (code, log) = daemons.ended(A1).await;
        assert_eq!(code, Some(3), "{log}");
        says(&log, &["this is the journal of a2, not of a1", "--data-dir"]);
    });
}

#[test]
fn s12_changed_limits_in_one_file_are_refused() {
    for_seeds(async || {
        let mut daemons = Daemons::formed("changed-limits", (3, 2, 1)).await;
        let mut other = daemons.cluster.clone();
        other.limits.key_bytes = 99;
        // Every role refuses such a caller at the hello.
        for node in daemons.nodes() {
            let refused = connect(&other, node).await.map(|_| ()).unwrap_err().to_string();
            says(&refused, &["different [limits]", &node.to_string(), "same cluster file"]);
        }
        // A proposer started with this file never leads, and says why.
        let (leader, _) = daemons.wait_for_leader().await;
        let stranger = ProposerId(if leader.0 == 1 { 2 } else { 1 });
        daemons.kill(stranger);
        let before = daemons.log(stranger).len();
        daemons.rewrite(other);
        daemons.start(stranger);
        daemons
            .wait_for("the stranger to say why", async |daemons| {
                daemons.log(stranger)[before..].contains("different [limits]").then_some(())
            })
            .await;
        assert_eq!(daemons.wait_for_leader().await.0, leader);
        daemons.kill(stranger);
        // An acceptor's journal remembers the limits that it was formed with.
        daemons.kill(A1);
        let before = daemons.log(A1).len();
        daemons.start(A1);
        let (code, log) = daemons.ended(A1).await;
        assert_eq!(code, Some(3), "{log}");
        says(&log[before..], &["created with other [limits]", "with the original [limits]"]);
    });
}

#[test]
fn the_directory_of_another_role_is_refused() {
    for_seeds(async || {
        let mut daemons = Daemons::prepare("other-role", (1, 1, 1), TUNING).serving().await;
        put(&daemons, 1, 30).await;
        wait_until_synced(&daemons, LearnerId(1), 4).await;
        daemons.kill_all();
        for (from, to) in [("a1", "other"), ("l1", "a1"), ("other", "l1")] {
            std::fs::rename(daemons.folder.join(from), daemons.folder.join(to)).unwrap();
        }
        for (node, whose) in [
            (NodeId::from(LearnerId(1)), "of an acceptor (a1), not of l1"),
            (A1.into(), "of a learner (l1), not of a1"),
        ] {
            daemons.start(node);
            let (code, log) = daemons.ended(node).await;
            assert!(code == Some(3) && log.contains(whose), "{code:?}: {log}");
        }
    });
}
