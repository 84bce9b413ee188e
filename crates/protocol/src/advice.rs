//! Remedies as values, and the one place that words them.
//!
//! The same trouble is mended with `synod admin` where there is a cluster file, and with `etcdctl`
//! where members have etcd's flags. Journals, roles and handshakes can't know which. So they state
//! a fact, and whoever shows it adds the remedy for its [`Deployment`].

use std::fmt::Display;
use std::time::Duration;

use crate::ids::AcceptorId;

/// The name of every cluster that runs with etcd's flags. Its id tells it from others.
pub const LIKE_ETCD: &str = "like-etcd";

/// How long a peer may be away, or a start may wait, before that is worth a warning. Processes
/// start, join and stop one after the other.
pub const ROUTINE_WAIT: Duration = Duration::from_secs(10);

/// [`Remedy::NewDisk`] for daemons. It is released as a constant.
pub(crate) const NEW_DISK: &str = "keep its data directory as it is; once `synod status` says that a quorum of acceptors is up without it, start \
     it with a new data directory and run `synod admin change --replace` with its name";

/// How the roles are run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Deployment {
    /// With a cluster file. These words must do for servers too, which look the same from afar.
    #[default]
    Daemons,
    /// In a server with a cluster file.
    Server,
    /// In a server with etcd's flags.
    LikeEtcd,
}

impl Deployment {
    /// That of the cluster with this name.
    pub fn of(cluster_name: &str) -> Deployment {
        if cluster_name == LIKE_ETCD { Deployment::LikeEtcd } else { Deployment::Daemons }
    }

    /// The same, for a role that is known to run in a server.
    pub fn in_server(self) -> Deployment {
        if self == Deployment::Daemons { Deployment::Server } else { self }
    }

    /// What the acceptors of a new cluster wait for.
    pub fn founder(self) -> &'static str {
        if self == Deployment::LikeEtcd { "all members to answer" } else { "`synod admin form`" }
    }

    /// The commands that let a new disk of this acceptor vote.
    pub fn replacement(self, acceptor: AcceptorId) -> String {
        if self == Deployment::LikeEtcd {
            "`etcdctl member remove` and `etcdctl member add`".into()
        } else {
            format!("`synod admin change --replace {acceptor}`")
        }
    }
}

/// A member as `etcdctl` names it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EtcdMember<'a> {
    /// Its id for etcd's clients.
    pub id: u64,
    /// Its `--name`.
    pub name: &'a str,
    /// Where it is to run.
    pub peer_urls: &'a [String],
}

/// What an operator can do about a trouble.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy<'a> {
    /// Form a cluster that is new.
    Form,
    /// Finish a formation that has begun.
    FinishFormation,
    /// Form a cluster without the founders that don't answer.
    FormWithoutSilent,
    /// The same, where the founders have restored a snapshot.
    RestoreWithoutSilent,
    /// Let an empty acceptor vote, whether its cluster is new or not.
    OpenDisk(AcceptorId),
    /// The same, where its cluster is known to exist.
    FindOrReplaceDisk(AcceptorId),
    /// Give up a disk that has lost votes.
    NewDisk,
    /// Go on after a data directory has vanished.
    NewDirectory,
    /// Make a process a member.
    Add,
    /// Announce a member with etcd's flags, and start it.
    AddMember(EtcdMember<'a>),
    /// Bring back a server whose data is lost.
    Replace(Option<EtcdMember<'a>>),
    /// The same for a member with etcd's flags, below cluster version 4.
    ReplaceWithoutList(AcceptorId),
    /// Let the member list say where a member runs.
    UpdateMember(EtcdMember<'a>),
    /// Go on without a quorum.
    Recover,
}

impl Remedy<'_> {
    /// The remedy as a clause.
    pub fn worded(self, deployment: Deployment) -> String {
        use Deployment::{Daemons, LikeEtcd, Server};

        match (self, deployment) {
            (Remedy::Form, LikeEtcd) => "a new cluster forms once all its members answer".into(),
            (Remedy::Form, _) => "a new cluster needs `synod admin form` first, unless its servers form it".into(),
            (Remedy::FinishFormation, LikeEtcd) => "see its member's log".into(),
            (Remedy::FinishFormation, _) => "see `synod admin form`".into(),
            (Remedy::RestoreWithoutSilent, LikeEtcd) => {
                "stop the others, start one member with --force-new-cluster, and bring the rest in with `etcdctl member add`, \
                 each with an empty data directory".into()
            }
            (Remedy::FormWithoutSilent, LikeEtcd) => "leave them out of every member's --initial-cluster".into(),
            (Remedy::RestoreWithoutSilent, _) => format!(
                "{}. If those hosts may boot again with their old data, load the backup with `synod admin recover BACKUP`: \
                 that stops them when they return, and `synod restore` doesn't",
                Remedy::FormWithoutSilent.worded(deployment)
            ),
            (Remedy::FormWithoutSilent, _) => {
                "leave their hosts out of the cluster file, and restart the others with that file; `synod admin change --add` \
                 brings them in later".into()
            }

            (Remedy::OpenDisk(_), LikeEtcd) => "its member forms a cluster or joins one, or says why it can't".into(),
            (Remedy::OpenDisk(id), _) => format!(
                "{}; if the cluster is formed already: {}, or --add",
                Remedy::Form.worded(deployment),
                Remedy::FindOrReplaceDisk(id).worded(deployment)
            ),
            (Remedy::FindOrReplaceDisk(id), _) => format!(
                "is the disk mounted? If the old one is lost, let this disk in with {}",
                deployment.replacement(id)
            ),
            (Remedy::NewDisk, Daemons) => NEW_DISK.into(),
            (Remedy::NewDisk, Server) => {
                "keep its data directory as it is; once `synod status` says that a quorum of acceptors is up without it, move \
                 that directory aside, restart this server, and run `synod admin change --replace` with the acceptor's name".into()
            }
            // The member asks the others before it advises more: this may be the best data left.
            (Remedy::NewDisk, LikeEtcd) => "keep its data directory as it is".into(),
            (Remedy::NewDirectory, LikeEtcd) => {
                format!("if it is lost and the other members serve, {}", Remedy::Replace(None).worded(deployment))
            }
            (Remedy::NewDirectory, _) => {
                "if it is lost, check with `synod status` that the cluster works without this process, and start it with a new \
                 directory: then let an acceptor in with `synod admin change --replace`; a learner fetches the state from a peer".into()
            }

            (Remedy::Add, LikeEtcd) => {
                "run `etcdctl member add`, and start it with an empty data directory and --initial-cluster-state existing".into()
            }
            (Remedy::Add, _) => "`synod admin change` makes it one".into(),
            (Remedy::AddMember(EtcdMember { name, peer_urls, .. }), _) => {
                format!("run `etcdctl member add {name} --peer-urls {}`, then start it again", peer_urls.join(","))
            }
            (Remedy::Replace(Some(EtcdMember { id, name, peer_urls })), _) => format!(
                "run `etcdctl member remove {id:x}` and `etcdctl member add {name} --peer-urls {}`, then start it with an empty \
                 data directory and --initial-cluster-state existing",
                peer_urls.join(",")
            ),
            (Remedy::Replace(None), LikeEtcd) => {
                "run `etcdctl member remove` and `etcdctl member add` for this one, and start it with an empty data directory".into()
            }
            (Remedy::Replace(None), _) => {
                "start it with an empty one, and run `synod admin change --replace` for its acceptor, with a current cluster file".into()
            }
            (Remedy::ReplaceWithoutList(id), _) => {
                format!("move {id} out of this directory, start again, and run {}", Server.replacement(id))
            }
            (Remedy::UpdateMember(EtcdMember { id, peer_urls, .. }), _) => {
                format!("run `etcdctl member update {id:x} --peer-urls {}`", peer_urls.join(","))
            }

            (Remedy::Recover, LikeEtcd) => {
                "start the member that has the newest data with --force-new-cluster, which takes a rolled-back or damaged \
                 directory too; or give all directories to `synod --cluster DIR/member/cluster.toml admin recover --save FILE`".into()
            }
            (Remedy::Recover, _) => "see `synod admin recover`".into(),
        }
    }
}

/// A fact, followed by its remedy if it has one.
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
