//! The advice that error messages give to operators. A remedy is passed around as a value, and is
//! turned into text only here.
//!
//! The same problem is fixed with `synod admin` in a cluster that has a cluster file, and with
//! `etcdctl` in etcd mode. The code that detects a problem, such as the journal or the handshake,
//! doesn't know which applies. So it reports only what happened, and the code that displays the
//! error adds the remedy for its [`Deployment`].

use std::fmt::Display;
use std::time::Duration;

use crate::ids::AcceptorId;

/// The name of every cluster in etcd mode. Such clusters are distinguished by their IDs.
pub const LIKE_ETCD: &str = "like-etcd";

/// An unreachable peer, or the wait of a starting process, usually causes a warning only after this
/// long. Shorter waits are normal, because processes start, join and stop one after another.
pub const ROUTINE_WAIT: Duration = Duration::from_secs(10);

const FORM: &str =
    "a new cluster must first be formed with `synod admin form`, or from a backup with `synod restore`";

/// The text of [`Remedy::NewDisk`] for separate daemons. Old `stopped-for-good` files end with it,
/// so its wording must not change.
pub(crate) const NEW_DISK: &str = "keep its data directory as it is; once `synod status` says that a quorum of acceptors is up without it, start \
     it with a new data directory and run `synod admin change --replace` with its name";

/// How the roles are deployed, which determines the commands that fix a problem.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Deployment {
    /// Separate daemons with a cluster file. The advice for this deployment must also work for
    /// servers. A process that reports on a remote role can't tell whether that role runs in a
    /// server, and so uses this variant.
    #[default]
    Daemons,
    /// A `synod-server` with a cluster file.
    Server,
    /// A `synod-server` in etcd mode.
    LikeEtcd,
}

impl Deployment {
    /// The deployment of the cluster with this name: `LikeEtcd` in etcd mode, otherwise `Daemons`.
    pub fn of(cluster_name: &str) -> Deployment {
        if cluster_name == LIKE_ETCD { Deployment::LikeEtcd } else { Deployment::Daemons }
    }

    /// Refines the deployment for a role that is known to run inside a server.
    pub fn in_server(self) -> Deployment {
        if self == Deployment::Daemons { Deployment::Server } else { self }
    }

    /// Completes the message "the acceptors wait for ...", about a cluster that isn't formed yet.
    pub fn founder(self) -> &'static str {
        if self == Deployment::LikeEtcd {
            "all members to answer"
        } else {
            "`synod admin form` or `synod restore`"
        }
    }

    /// The commands that admit a new disk for this acceptor.
    pub fn replacement(self, acceptor: AcceptorId) -> String {
        if self == Deployment::LikeEtcd {
            "`etcdctl member remove` and `etcdctl member add`".into()
        } else {
            format!("`synod admin change --replace {acceptor}`")
        }
    }
}

/// The details of a member that `etcdctl member` commands need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EtcdMember<'a> {
    /// The member ID that etcd clients see.
    pub id: u64,
    /// The member's `--name`.
    pub name: &'a str,
    /// The peer URLs at which the member should run.
    pub peer_urls: &'a [String],
}

/// An action with which an operator can fix a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy<'a> {
    /// Form a new cluster.
    Form,
    /// Finish a formation that has begun.
    FinishFormation,
    /// Form a cluster without the initial members that don't answer.
    FormWithoutSilent,
    /// Like `FormWithoutSilent`, for initial members whose data was restored from a backup.
    RestoreWithoutSilent,
    /// Get an acceptor with an empty disk to vote. The advice covers both a new cluster and a
    /// cluster that is already formed.
    OpenDisk(AcceptorId),
    /// Mount the acceptor's old disk, or else admit its empty disk. The cluster is known to be
    /// formed.
    FindOrReplaceDisk(AcceptorId),
    /// Replace a disk that has lost votes, or whose journal is corrupt.
    NewDisk,
    /// Recover from the loss of a data directory.
    NewDirectory,
    /// Make a process a member.
    Add,
    /// Announce a new member in etcd mode, and start it.
    AddMember(EtcdMember<'a>),
    /// Replace a server that has lost its data.
    Replace(Option<EtcdMember<'a>>),
    /// Like `Replace`, for a member in etcd mode below cluster version 4, where `etcdctl member`
    /// commands aren't available.
    ReplaceWithoutList(AcceptorId),
    /// Update a member's peer URLs in the member list.
    UpdateMember(EtcdMember<'a>),
    /// Recover a cluster that has lost its quorum.
    Recover,
}

impl Remedy<'_> {
    /// The text of the remedy for this deployment, as a clause of an error message.
    pub fn worded(self, deployment: Deployment) -> String {
        use Deployment::{Daemons, LikeEtcd, Server};

        match (self, deployment) {
            (Remedy::Form, LikeEtcd) => "a new cluster forms once all its members answer".into(),
            (Remedy::Form, _) => format!(
                "{FORM}. If this cluster has run before, don't form it again: check that each process uses \
                 its old --data-dir"
            ),
            (Remedy::FinishFormation, LikeEtcd) => {
                "check the log of the member that runs this acceptor".into()
            }
            (Remedy::FinishFormation, _) => "run `synod admin form` to finish forming the cluster".into(),
            (Remedy::RestoreWithoutSilent, LikeEtcd) => {
                "stop the other members, start one member with --force-new-cluster, and add the rest with \
                 `etcdctl member add`, each with an empty data directory"
                    .into()
            }
            (Remedy::FormWithoutSilent, LikeEtcd) => {
                "leave them out of every member's --initial-cluster".into()
            }
            (Remedy::FormWithoutSilent | Remedy::RestoreWithoutSilent, _) => {
                "leave their hosts out of the cluster file, and restart the other members with that file \
                 (you can add the hosts later with `synod admin change --add`)"
                    .into()
            }

            (Remedy::OpenDisk(_), LikeEtcd) => {
                "its member will form or join a cluster, or log why it can't".into()
            }
            (Remedy::OpenDisk(id), _) => format!(
                "{FORM}. If the cluster is already formed, {}. To add a new acceptor, use `synod admin change \
                 --add`",
                Remedy::FindOrReplaceDisk(id).worded(deployment)
            ),
            (Remedy::FindOrReplaceDisk(id), _) => format!(
                "check that the acceptor's disk is mounted. If the old disk is lost, admit the empty one \
                 with {}",
                deployment.replacement(id)
            ),
            (Remedy::NewDisk, Daemons) => NEW_DISK.into(),
            (Remedy::NewDisk, Server) => {
                "keep the acceptor's data directory as it is. Once `synod status` shows that the other \
                 acceptors have a quorum, move that directory aside, restart this server, and run `synod \
                 admin change --replace` with the acceptor's name"
                    .into()
            }
            // Only advise keeping the directory, because it may be the best copy of the data that
            // is left. The member gives further advice after it has checked the other members.
            (Remedy::NewDisk, LikeEtcd) => "keep its data directory as it is".into(),
            (Remedy::NewDirectory, LikeEtcd) => {
                format!(
                    "if the directory is lost and the other members have a quorum, {}",
                    Remedy::Replace(None).worded(deployment)
                )
            }
            (Remedy::NewDirectory, _) => {
                "if the directory is lost, check with `synod status` that the cluster works without this \
                 process, and start the process with a new directory. An acceptor must then be admitted \
                 with `synod admin change --replace`. A learner fetches a snapshot automatically"
                    .into()
            }

            (Remedy::Add, LikeEtcd) => {
                "run `etcdctl member add`, and start the new member with an empty data directory and \
                 --initial-cluster-state existing"
                    .into()
            }
            (Remedy::Add, _) => "add it with `synod admin change`".into(),
            (Remedy::AddMember(EtcdMember { name, peer_urls, .. }), _) => {
                format!(
                    "run `etcdctl member add {name} --peer-urls {}`, then start it again",
                    peer_urls.join(",")
                )
            }
            (Remedy::Replace(Some(EtcdMember { id, name, peer_urls })), _) => format!(
                "run `etcdctl member remove {id:x}` and `etcdctl member add {name} --peer-urls {}`, then start it with an empty \
                 data directory and --initial-cluster-state existing",
                peer_urls.join(",")
            ),
            (Remedy::Replace(None), LikeEtcd) => {
                "run `etcdctl member remove` and `etcdctl member add` for this member, and start it with \
                 an empty data directory"
                    .into()
            }
            (Remedy::Replace(None), _) => {
                "start the server with an empty data directory, and run `synod admin change --replace` \
                 for its acceptor, with a current cluster file"
                    .into()
            }
            (Remedy::ReplaceWithoutList(id), _) => {
                format!(
                    "move the subdirectory {id} out of this directory, start the member again, and run {}",
                    Server.replacement(id)
                )
            }
            (Remedy::UpdateMember(EtcdMember { id, peer_urls, .. }), _) => {
                format!("run `etcdctl member update {id:x} --peer-urls {}`", peer_urls.join(","))
            }

            (Remedy::Recover, LikeEtcd) => {
                "start the member that has the newest data with --force-new-cluster, which also accepts a \
                 rolled-back or corrupt directory. Alternatively, pass all data directories to `synod \
                 --cluster DIR/member/cluster.toml admin recover --save FILE`"
                    .into()
            }
            (Remedy::Recover, _) => "recover the data into a new cluster with `synod admin recover`".into(),
        }
    }
}

/// Formats `fact`, followed by the remedy if there is one.
pub fn with_remedy(fact: &dyn Display, remedy: Option<Remedy<'_>>, deployment: Deployment) -> String {
    match remedy {
        Some(remedy) => format!("{fact}; {}", remedy.worded(deployment)),
        None => fact.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::Remedy::*;
    use super::*;

    #[test]
    fn no_deployment_is_advised_the_commands_of_another() {
        let id = AcceptorId(2);
        let formations = [Form, FinishFormation, FormWithoutSilent, RestoreWithoutSilent];
        let others =
            [OpenDisk(id), FindOrReplaceDisk(id), NewDisk, NewDirectory, Add, Replace(None), Recover];
        for remedy in formations.into_iter().chain(others) {
            let text = remedy.worded(Deployment::LikeEtcd);
            assert!(!text.contains("admin form") && !text.contains("admin change"), "{text}");

            for text in [Deployment::Daemons, Deployment::Server].map(|it| remedy.worded(it)) {
                assert!(text.contains("synod admin") && !text.contains("etcdctl"), "{text}");
            }
        }
    }
}
