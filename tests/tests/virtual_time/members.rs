//! A reconfiguration is interrupted at each of its steps, while clients write and read.

use std::time::Duration;

use synod::membership::{self, Edit};
use synod_protocol::{AcceptorId, NodeId, ProposerId};
use synod_tests::DEADLINE;

use crate::steady::Steady;
use crate::{Daemons, for_seeds};

/// What the leader logs at each step of a reconfiguration.
const STEPS: [&str; 4] = [
    "brings new members up to date",
    "counts votes in old and new members",
    "asks acceptors to vote for new members",
    "new members are in force",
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
