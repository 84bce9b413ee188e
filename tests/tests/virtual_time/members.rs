//! Members join, move and leave: with a crash at each step, and with outdated cluster files.

use std::time::Duration;

use synod_admin::membership::{self, Edit};
use synod_client::{Client, KeyRange, Options};
use synod_protocol::{AcceptorId, LearnerId, NodeId, ProposerId};
use synod_tests::DEADLINE;

use crate::learners::put;
use crate::steady::Steady;
use crate::{Daemons, for_seeds};

/// What the leader logs at each step of a reconfiguration.
const STEPS: [&str; 4] = [
    "bringing the new members up to date",
    "a quorum of both the old and the new members",
    "asking the acceptors to vote for the new membership",
    "membership change completed",
];

/// Who fails at a step.
#[derive(Clone, Copy, Debug)]
enum Victim {
    Command,
    Leader,
    Newcomer,
    Leaver,
}

/// How often proposers have taken a step.
fn taken(daemons: &Daemons, step: &str) -> usize {
    [1, 2].map(|id| daemons.log(ProposerId(id)).matches(step).count()).iter().sum()
}

#[test]
fn after_a_kill_at_any_step_the_same_command_finishes_the_reconfiguration() {
    for_seeds(async || {
        let mut daemons = Daemons::formed("members-interrupted", (3, 2, 1)).await;
        let clients = Steady::start(&daemons).await;
        let victims = [Victim::Command, Victim::Leader, Victim::Newcomer, Victim::Leaver];
        let cases = STEPS.into_iter().flat_map(|step| victims.map(|victim| (step, victim)));
        // Of four names, one is always free for the next newcomer.
        let mut names = std::collections::VecDeque::from([1, 2, 3, 4]);
        for (step, victim) in cases {
            let (leaver, newcomer) = (names[0], names[3]);
            names.rotate_left(1);
            let new = daemons.start_new(AcceptorId(newcomer));
            let edit = Edit { replace: vec![(AcceptorId(leaver), Some(new))], ..Edit::default() };
            let before = taken(&daemons, step);
            let reached = async {
                while taken(&daemons, step) == before {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            };
            tokio::select! {
                changed = membership::reconfigure(&daemons.cluster, &edit, DEADLINE, |_| {}) => drop(changed.unwrap()),
                () = reached => {}
            }
            let victim = match victim {
                Victim::Command => None,
                Victim::Leader => Some(NodeId::from(daemons.wait_for_leader().await.0)),
                Victim::Newcomer => Some(AcceptorId(newcomer).into()),
                Victim::Leaver => Some(AcceptorId(leaver).into()),
            };
            if let Some(victim) = victim {
                daemons.kill(victim);
                daemons.start(victim);
            }
            daemons.change(&edit).await;
            let (code, why) = daemons.hosts.ended(AcceptorId(leaver)).await;
            assert!(code == 3 && why.contains("M10") && why.contains("may be deleted"), "{code}: {why}");
            daemons.hosts.wipe(AcceptorId(leaver));
            clients.go_on(&daemons, 20).await;
        }
        clients.finish_well().await;
    });
}

#[test]
fn a_change_under_load_names_a_second_dead_acceptor_and_succeeds_without_it() {
    for_seeds(async || {
        let mut daemons = Daemons::formed("second-loss", (5, 1, 1)).await;
        let client = daemons.client();
        client.put("k", "v").await.unwrap();
        tokio::time::sleep(Duration::from_secs(1)).await;
        daemons.kill(AcceptorId(5));
        daemons.kill(AcceptorId(4));
        let new = daemons.start_new(AcceptorId(6));
        let mut edit = Edit { replace: vec![(AcceptorId(4), Some(new))], ..Edit::default() };

        let write = async |count| {
            for _ in 0..count {
                client.put("k", "v").await.unwrap();
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
        };
        write(6).await;
        let refused = tokio::select! {
            biased;
            ended = membership::reconfigure(&daemons.cluster, &edit, DEADLINE, |_| {}) => ended.unwrap_err(),
            () = write(200) => panic!("a growing lag counts as progress"),
        };
        assert!(refused.to_string().ends_with("--without a5 to continue without them"), "{refused}");

        edit.without.insert(AcceptorId(5));
        daemons.change(&edit).await;
    });
}

#[test]
fn m2_a_lost_disk_that_was_needed_is_not_replaced() {
    for_seeds(async || {
        const A1: AcceptorId = AcceptorId(1);
        let mut daemons = Daemons::formed("not-replaced", (1, 1, 1)).await;
        daemons.hosts.wipe(A1);
        daemons.start(A1);
        daemons.wait_for("a1 to answer", async |daemons| daemons.status(A1).await).await;
        let edit = Edit { replace: vec![(A1, None)], ..Edit::default() };
        let timeout = Duration::from_secs(3);
        let refused =
            membership::reconfigure(&daemons.cluster, &edit, timeout, |_| {}).await.unwrap_err().to_string();
        assert!(
            refused.contains("only a leader changes members") && refused.contains("`synod admin recover`"),
            "{refused}"
        );
    });
}

#[test]
fn m10_a_learner_finds_its_cluster_though_no_member_of_its_file_is_left() {
    for_seeds(async || {
        let tuning = "[tuning]\nsegment_bytes = 65536\nchunk_bytes = 300";
        let mut daemons = Daemons::prepare("outdated-file", (1, 1, 1), tuning).serving().await;
        let new_acceptor = daemons.start_new(AcceptorId(2));
        let new_proposer = daemons.start_new(ProposerId(2));
        let edit = Edit {
            replace: vec![(AcceptorId(1), Some(new_acceptor))],
            add: vec![new_proposer],
            ..Edit::default()
        };
        daemons.change(&edit).await;
        daemons.change(&Edit { remove: vec![ProposerId(1).into()], ..Edit::default() }).await;
        put(&daemons, 1, 1).await;
        daemons.ended(AcceptorId(1)).await;
        daemons.ended(ProposerId(1)).await;
        daemons.kill(LearnerId(1));
        daemons.start(LearnerId(1));
        assert_eq!(daemons.client().get("key-0").await.unwrap().value.unwrap(), "value-1");
    });
}

/// As after the restore of a virtual network: only the cluster file says where everybody is.
#[test]
fn all_members_get_new_addresses_at_once() {
    for_seeds(async || {
        let mut daemons = Daemons::formed("new-addresses", (3, 1, 1)).await;
        daemons.hosts.client().put("before", "all").await.unwrap();
        let mut file = daemons.cluster.clone();
        // The roster becomes newer than the file, so clients know its addresses too.
        let add = vec![daemons.start_new(ProposerId(2))];
        daemons.change(&Edit { add, ..Edit::default() }).await;
        daemons.kill_all();
        file.acceptors.iter_mut().for_each(|(id, address)| *address = daemons.hosts.relocate(*id));
        file.proposers.iter_mut().for_each(|(id, address)| *address = daemons.hosts.relocate(*id));
        file.learners.iter_mut().for_each(|(id, address)| *address = daemons.hosts.relocate(*id));
        daemons.cluster = file.clone();
        daemons.rewrite(file);
        daemons.start_all();
        daemons.wait_until_serving().await;
        let client = daemons.hosts.client();
        assert_eq!(client.get("before").await.unwrap().value.as_deref(), Some(&b"all"[..]));
        client.put("after", "all").await.unwrap();
        daemons.change(&Edit { remove: vec![ProposerId(2).into()], ..Edit::default() }).await;
        client.put("after", "the change").await.unwrap();
    });
}

#[test]
fn a_client_with_an_outdated_file_learns_the_members_before_it_needs_them() {
    for_seeds(async || {
        let mut daemons = Daemons::formed("outdated-client", (1, 1, 1)).await;
        let file = daemons.cluster.clone();
        let earlier = membership::current_cluster(&file).await;
        let replace = vec![(AcceptorId(1), Some(daemons.start_new(AcceptorId(2))))];
        let add = vec![daemons.start_new(ProposerId(2)), daemons.start_new(LearnerId(2))];
        daemons.change(&Edit { replace, add, ..Edit::default() }).await;
        daemons.ended(AcceptorId(1)).await;
        // The second one knows which cluster it means, so it has no other reason to ask around.
        let clients = [file, earlier].map(|file| Client::connect(file, Options { deadline: DEADLINE }));
        for client in &clients {
            client.put("before", "").await.unwrap();
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
        daemons.kill(ProposerId(1));
        daemons.kill(LearnerId(1));
        for client in &clients {
            client.put("after", "").await.expect("the client knows the new members");
        }
    });
}

#[test]
fn a_client_that_keeps_its_connection_outlives_all_members_of_its_file() {
    for_seeds(async || {
        let mut daemons = Daemons::formed("resting-client", (1, 1, 1)).await;
        let (file, reader) = (daemons.cluster.clone(), daemons.client());
        let mut watch = reader.watch(KeyRange::all());
        watch.begin().await.unwrap();
        tokio::time::sleep(Duration::from_secs(2)).await;
        let replace = vec![(AcceptorId(1), Some(daemons.start_new(AcceptorId(2))))];
        let add = vec![daemons.start_new(ProposerId(2)), daemons.start_new(LearnerId(2))];
        daemons.change(&Edit { replace, add, ..Edit::default() }).await;
        // The new members have the first file too, and need a moment to find the others.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let remove = vec![ProposerId(1).into(), LearnerId(1).into()];
        daemons.change(&Edit { remove, ..Edit::default() }).await;
        file.nodes().for_each(|(node, _)| daemons.kill(node));
        daemons.client().put("after", "").await.unwrap();
        reader.get("after").await.expect("the client has lost its cluster");
        assert_eq!(watch.next().await.unwrap().key, "after");
    });
}

#[test]
fn learners_leave_freely_until_they_limit_the_fault_tolerance() {
    for_seeds(async || {
        let mut daemons = Daemons::formed("fewer-learners", (3, 1, 3)).await;
        let removal = |ids: &[u16], survive| Edit {
            remove: ids.iter().map(|id| LearnerId(*id).into()).collect(),
            survive,
            ..Edit::default()
        };

        for survive in [None, Some(1)] {
            let edit = removal(&[2, 3], survive);
            let refusal =
                membership::reconfigure(&daemons.cluster, &edit, DEADLINE, |_| {}).await.unwrap_err();
            synod_tests::says(&refusal.to_string(), &["from 2 to 0", "--survive 0"]);
        }
        daemons.change(&removal(&[3], None)).await;
        daemons.change(&removal(&[2], Some(0))).await;
        assert_eq!(daemons.cluster.learners.len(), 1);
    });
}
