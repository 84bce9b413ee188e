//! An acceptor dies while another one is replaced, and the replaced one's old disk returns.

use std::fs;
use std::time::Duration;

use synod_admin::membership::{self, Edit};
use synod_protocol::{AcceptorId, ProposerId};
use synod_tests::DEADLINE;
use tokio::time::{sleep, timeout};

use crate::{Daemons, for_seeds};

const A2: AcceptorId = AcceptorId(2);
const A3: AcceptorId = AcceptorId(3);

/// Replaces a3, and kills a2 when the leader has logged `moment`. Then a3 gets its old disk back.
async fn interrupted_at(moment: &str) -> Daemons {
    let tuning = "[tuning]\nsegment_bytes = 65536\nelection_timeout_ms = 4000";
    let mut daemons = Daemons::prepare("interrupted", (3, 1, 1), tuning).serving().await;
    daemons.client().put("key", "before").await.unwrap();
    daemons.stop(A3).await;
    let volume = daemons.folder.join("volume");
    fs::rename(daemons.data_dir(A3), &volume).unwrap();
    daemons.start(A3);
    daemons.hosts.link(ProposerId(1), A2).delay(Duration::from_millis(50));

    let edit = Edit { replace: vec![(A3, None)], without: [A2].into(), ..Edit::default() };
    let change = membership::reconfigure(&daemons.cluster, &edit, DEADLINE, |_| {});
    let death = async {
        while !daemons.log(ProposerId(1)).contains(moment) {
            sleep(Duration::from_millis(10)).await;
        }
        daemons.hosts.stop(A2);
    };
    let (ended, ()) = tokio::join!(timeout(Duration::from_secs(8), change), death);
    assert!(!matches!(ended, Ok(Ok(_))), "the replacement wasn't interrupted");

    daemons.hosts.wipe(A3);
    fs::rename(volume, daemons.data_dir(A3)).unwrap();
    daemons.start(A3);
    sleep(Duration::from_secs(20)).await;
    daemons
}

#[test]
fn two_intact_disks_of_three_serve_if_the_third_died_before_the_vote() {
    for_seeds(async || {
        let daemons = interrupted_at("bringing the new members up to date").await;
        daemons.client().put("key", "after").await.expect("a vote began without a quorum");
        let status = synod_admin::status::status(&daemons.cluster).await;
        assert!(status.acceptors.quorum && status.next_roster.is_none(), "{status}");
    });
}

#[test]
fn status_names_an_unfinished_change_and_both_ways_out_work() {
    for_seeds(async || {
        let mut daemons = interrupted_at("asking the acceptors to vote").await;
        let status = synod_admin::status::status(&daemons.cluster).await;
        assert!(
            !status.acceptors.quorum && status.next_roster == Some(2),
            "status counts a quorum: {status}"
        );
        for text in ["unfinished reconfiguration", "start a2, and it finishes", "synod admin recover"] {
            assert!(status.to_string().contains(text), "{status}");
        }

        let file = daemons.folder.join("rescue");
        synod_backup::recovery::examine(&daemons.cluster, &[], Default::default())
            .await
            .unwrap()
            .save(&file)
            .unwrap();
        assert_eq!(synod_backup::backup::verify(fs::File::open(file).unwrap()).unwrap().summary.keys, 1);

        daemons.start(A2);
        daemons.client().with_deadline(DEADLINE).put("key", "after").await.unwrap();
    });
}
