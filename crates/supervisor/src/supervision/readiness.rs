//! Prints a line that begins with `ready:` when a supervised cluster begins to serve requests, and
//! warns the user if members have lost their data. A warning says what was found, what that means,
//! and which command repairs the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use synod_console::println;
use synod_protocol::message::{Formation, Status};
use synod_protocol::{Cluster, NodeId, Slot};
use tokio::time::{sleep, timeout};

use super::supervisor::{ClusterState, Supervisor};
use super::tolerance::Tolerance;
use crate::local_cluster::LocalCluster;

/// This time has two uses. Evidence of data loss is reported only if it persists this long. And
/// once the cluster serves, the `ready` line waits up to twice this long for the remaining
/// processes.
const GRACE: Duration = Duration::from_secs(3);

/// Whether the cluster answers client requests.
pub(super) fn is_serving(state: &ClusterState) -> bool {
    // The processes may all answer the supervisor's polls before they are connected to each other.
    // So also require that a learner has found the leader.
    let has_follower = state.learners().any(|(_, learner)| !learner.leader.is_none());
    has_follower && Tolerance::of(state).is_serving()
}

/// Prints the `ready` line when the cluster serves, and warns whenever members turn out to have
/// lost data. Call this once the cluster is formed; it never returns.
///
/// The argument `synod` is the beginning of each printed example command: the client's name,
/// followed by any flag that the client needs to find this cluster.
pub(crate) async fn announce(supervisor: Supervisor, local: LocalCluster, synod: String) {
    let ready = async {
        let serving = || supervisor.wait_for(|state| is_serving(state).then(|| state.down()));
        serving().await;

        // Give the remaining processes some time. After the timeout, the message below names those
        // that are missing.
        let is_complete = |state: &ClusterState| {
            (state.follows_members() && state.has_polled_all() && state.down().is_empty()).then_some(())
        };
        let _ = timeout(2 * GRACE, supervisor.wait_for(is_complete)).await;
        let down = Vec::from_iter(serving().await.iter().map(NodeId::to_string));
        if !down.is_empty() {
            println!(
                "the cluster is serving, but still without {}; check the logs and `{synod} status`",
                down.join(", ")
            );
        }

        let members = supervisor.state().members();
        println!("{}", ready_lines(&local.cluster, &members, &synod));
        supervisor.set_ready();
    };

    let report_losses = async {
        let mut reported = Finding::default();
        loop {
            let found = supervisor
                .wait_for(|state| {
                    Some(Finding::of(&state.member_statuses())).filter(|found| *found != reported)
                })
                .await;

            // Report only a finding that persists.
            sleep(GRACE).await;
            let state = supervisor.state();
            if found != Finding::of(&state.member_statuses()) {
                continue;
            }
            if found.adds_to(&reported)
                && let Some(text) =
                    advice(&found, is_serving(&state), &state.members(), &local.data_dir, &synod)
            {
                println!("{text}");
            }
            reported = found;
        }
    };
    tokio::join!(ready, report_losses);
}

/// The `ready` line. If the cluster file lists other processes than the cluster's `members`, the
/// line says so and a warning precedes it, because editing the file changes no members.
fn ready_lines(file: &Cluster, members: &Cluster, synod: &str) -> String {
    let ready = format!("ready: {synod} put greeting hello");
    let only_in = |one: &Cluster, other: &Cluster| {
        Vec::from_iter(one.nodes().map(|(node, _)| node).filter(|node| other.address(*node).is_none()))
    };
    let (added, unlisted) = (only_in(file, members), only_in(members, file));
    if added.is_empty() && unlisted.is_empty() {
        return ready;
    }

    let names = |nodes: &[NodeId]| Vec::from_iter(nodes.iter().map(NodeId::to_string)).join(", ");
    let mut text = String::new();
    if !added.is_empty() {
        let address = |node: &NodeId| format!("{node}@{}", file.address(*node).unwrap_or_default());
        text += &format!(
            "warning: the cluster file lists processes that are not members of the cluster: {}\n\
             hint: to add new members, run `{synod} admin change --add {}`\n",
            names(&added),
            Vec::from_iter(added.iter().map(address)).join(",")
        );
    }
    if !unlisted.is_empty() {
        text += &format!(
            "warning: the cluster has members that its file doesn't list, which are not started here: {}\n\
             hint: `{synod} admin members --toml` prints a current file, and `admin change --remove` \
             removes members\n",
            names(&unlisted)
        );
    }
    format!("{text}{ready}  # the members differ from the file; acceptors: {}", members.acceptors.len())
}

/// The evidence of data loss in the latest status replies.
#[derive(Default, PartialEq)]
struct Finding {
    /// The acceptors whose disks are empty, and the learners that are fetching a snapshot from a
    /// peer.
    without_data: BTreeSet<NodeId>,
    /// Whether any process's status proves that the cluster was formed. A cluster that was never
    /// formed has no data to lose.
    was_formed: bool,
}

impl Finding {
    fn of(statuses: &BTreeMap<NodeId, Status>) -> Finding {
        let lacks_data = |status: &Status| match status {
            Status::Acceptor(acceptor) => acceptor.formation == Formation::Empty,
            Status::Learner(learner) => learner.transfer.is_some(),
            Status::Proposer(_) => false,
        };
        let was_formed = statuses.values().any(|status| match status {
            Status::Acceptor(acceptor) => {
                matches!(acceptor.formation, Formation::Open { .. } | Formation::Earlier(_))
            }
            Status::Learner(learner) => learner.applied > Slot::ZERO,
            Status::Proposer(_) => false,
        });
        let without_data =
            statuses.iter().filter(|(_, status)| lacks_data(status)).map(|(node, _)| *node).collect();
        Finding { without_data, was_formed }
    }

    /// Whether this finding adds anything to `reported`: another process without data, or the first
    /// proof that the cluster was formed.
    fn adds_to(&self, reported: &Finding) -> bool {
        !self.without_data.is_subset(&reported.without_data) || (self.was_formed && !reported.was_formed)
    }
}

/// Advice for the user if some of the current `members` lack data. Returns `None` if the problem
/// will resolve itself, or if it is too early to tell whether the cluster was ever formed.
fn advice(
    Finding { without_data: lost, was_formed }: &Finding,
    is_serving: bool,
    members: &Cluster,
    data_dir: &Path,
    synod: &str,
) -> Option<String> {
    let quorums = &members.quorums;
    let empty = Vec::from_iter(
        quorums.acceptors().filter(|id| lost.contains(&(*id).into())).map(|id| id.to_string()),
    );
    let has_quorum = quorums.count() - empty.len() >= quorums.phase1().max(quorums.phase2());
    let (names, dir) = (empty.join(", "), data_dir.display());

    let finding = if !was_formed {
        // If only some acceptors report an empty disk, give no advice yet. The others are slow to
        // answer, or are being formed.
        if empty.len() < quorums.count() {
            return None;
        }
        return Some(format!(
            "the data directories of all acceptors are empty; check that their disks are mounted\n\
             hint: if the cluster is new, run `{synod} admin form`. If its data was deleted, stop the \
             supervisor, remove {dir}, and start it again to get a new, empty cluster"
        ));
    } else if !has_quorum && !is_serving {
        format!("the data of {names} is lost, so no quorum is left")
    } else if members.learners.keys().all(|id| lost.contains(&(*id).into())) {
        "every learner is missing keys that are no longer in the acceptors' log".into()
    } else {
        let flags = Vec::from_iter(empty.iter().map(|id| format!("--replace {id}"))).join(" ");
        let condition = if is_serving {
            String::new()
        } else {
            format!(
                " once the cluster serves again. If too many other acceptors have lost their data, use \
                 `{synod} admin recover` instead"
            )
        };
        return (!empty.is_empty()).then(|| {
            format!(
                "{names}: the data directory is empty, so the acceptor has lost its votes and can't vote\n\
             hint: admit the empty disk with `{synod} admin change {flags}`{condition}"
            )
        });
    };

    let old = (1..).map(|number| format!("{dir}.old{number}")).find(|old| !Path::new(old).exists())?;
    Some(format!(
        "{finding}, and the cluster can't serve requests\n\
         hint: if the directories were only moved, stop the supervisor and move them back in place of \
         the new, empty ones. Otherwise stop the supervisor and all clients, run `mv {dir} {old}`, and \
         start the supervisor again. Then, BEFORE ANY WRITE, recover the remaining data (add the path of \
         a backup if you have one): `{synod} admin recover {old}/[al][0-9]*`"
    ))
}

#[cfg(test)]
mod tests {
    use synod_protocol::message::AcceptorStatus;
    use synod_protocol::{AcceptorId, Ballot, ClusterId, DiskId};

    use super::*;

    const EMPTY: Formation = Formation::Empty;
    const PREPARED: Formation = Formation::Prepared { formation: 1, disk: DiskId(1) };
    const OPEN: Formation = Formation::Open { disk: DiskId(1), cluster: ClusterId(1) };

    /// Only these acceptors answer.
    fn finding(formations: &[Formation]) -> Finding {
        let statuses = formations.iter().cloned().map(|formation| {
            Status::Acceptor(AcceptorStatus {
                formation,
                promised: Ballot::NONE,
                silent: false,
                floor: Slot::FIRST,
                held: Slot::ZERO,
                highest: Slot::ZERO,
                full: false,
            })
        });
        Finding::of(&(1..).map(|id| AcceptorId(id).into()).zip(statuses).collect())
    }

    #[test]
    fn the_ready_line_says_if_the_file_and_the_members_differ() {
        let [three, five] = [3, 5].map(|acceptors| Cluster::example((acceptors, 1, 1), ""));
        assert_eq!(ready_lines(&three, &three, "synod"), "ready: synod put greeting hello");

        let grown = ready_lines(&five, &three, "synod");
        assert!(grown.contains("--add a4@127.0.0.1:7104,a5@") && grown.ends_with("acceptors: 3"), "{grown}");
        assert!(ready_lines(&three, &five, "synod").contains("not started here: a4, a5"));
    }

    #[test]
    fn only_a_cluster_that_was_formed_is_told_of_a_loss() {
        let tables = synod_protocol::cluster::tables((3, 1, 1), |node| format!("{node}:1"));
        let members = Cluster::parse(&format!("name = 'x'\n{tables}"), &[]).unwrap();
        let reported = |formations: &[Formation]| {
            advice(&finding(formations), false, &members, Path::new("data"), "synod")
        };
        for unformed in
            [&[EMPTY][..], &[EMPTY, EMPTY], &[EMPTY, EMPTY, PREPARED], &[EMPTY, PREPARED, PREPARED]]
        {
            assert_eq!(reported(unformed), None, "a new cluster has lost nothing");
        }
        assert!(reported(&[EMPTY, EMPTY, EMPTY]).unwrap().contains("admin form"));
        assert!(reported(&[EMPTY, EMPTY, OPEN]).unwrap().contains("admin recover"));
        assert!(reported(&[EMPTY, OPEN]).unwrap().contains("--replace a1"));

        assert!(finding(&[EMPTY, OPEN]).adds_to(&finding(&[EMPTY])), "a late proof is passed over");
        assert!(!finding(&[EMPTY, OPEN]).adds_to(&finding(&[EMPTY, EMPTY, OPEN])));
    }
}
