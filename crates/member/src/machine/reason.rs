//! The reasons for which a server stops by itself, and their error messages.

use anyhow::{Error, anyhow};
use synod_daemon::Failure;
use synod_protocol::advice::{Deployment, Remedy};
use synod_protocol::{AcceptorId, ClusterId, Halt, HaltCause};

use crate::composition::{Claim, Twin};
use crate::like_etcd::home::{Home, Stage};
use crate::member_list::{Entry, Report};

/// The reason why a server stops. An `Entry` in a variant is the server's own entry in the member
/// list.
#[derive(Debug)]
pub(crate) enum Reason {
    /// The data directory can't be used.
    Unusable(Error),
    /// A role has stopped, and the server can't continue without it.
    Role(Halt),
    /// The server's cluster is an accidental second cluster. This error is saved in the acceptor's
    /// directory, so that later starts fail with it too.
    Twin(Halt),
    /// The member was removed while it was running.
    Removed,
    /// The member's saved state shows that it was removed before this start.
    RemovedEarlier,
    /// The server at this address has replaced this server.
    Replaced(String),
    /// The data directory is a copy from before the cluster grew.
    Outdated(Entry),
    /// The member is a voter, but can't vote with this data directory.
    LostVote(Loss, Entry, Others),
    /// The member wants to join a cluster that hasn't added it.
    NotAnnounced(Entry),
    /// The flags ask for a new cluster, but the other members already run one. That cluster has
    /// added this member, and expects it to join.
    AnnouncedFounder,
    /// The flags ask for a new cluster, but the other members run a cluster that doesn't list this
    /// member.
    UnlistedFounder,
    /// The initial members have different flags or snapshots.
    Disagreement,
    /// This member was about to restore a snapshot into a new cluster, but the other members
    /// already run a cluster without it.
    LoadOvertaken,
}

/// The evidence that a voter's data directory lacks its votes.
#[derive(Debug)]
pub(crate) enum Loss {
    Empty,
    /// The directory is empty, and the member's flags ask it to form a cluster that already exists.
    LeftOut,
    Claimed(Box<Claim>),
    OtherOwner(Box<Home>),
    OtherCluster(ClusterId),
    /// The acceptor has stopped, with this description of the cause.
    Halted(String),
}

/// The state of the other members, which determines the advice in the error message.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Others {
    Serve,
    /// The other members serve, but their cluster version is below 4, so `etcdctl member` can't
    /// change the members.
    ServeWithoutList,
    HaveNoQuorum,
    NotAsked,
}

impl Others {
    pub(super) fn of(report: &Report) -> Others {
        if report.has_quorum { Others::Serve } else { Others::HaveNoQuorum }
    }
}

/// The error of a member that was removed while it was running. The message begins with the same
/// words as etcd's, because scripts wait for them.
#[derive(Debug, thiserror::Error)]
#[error(
    "the member has been permanently removed from the cluster; its data directory isn't needed any more. To bring this host back, {}",
    for_member(Remedy::Add)
)]
pub struct Removed;

fn for_member(remedy: Remedy<'_>) -> String {
    remedy.worded(Deployment::LikeEtcd)
}

impl Reason {
    pub(super) fn twin(Twin { own, caller }: &Twin, member: Option<&Entry>) -> Reason {
        let remedy = Remedy::Replace(member.map(Entry::for_advice)).worded(Deployment::Server);
        Reason::Twin(HaltCause::Displaced.because(format!(
            "S13: cluster {own} was formed here, empty, while the other members of {caller} were away. Those serve again, so this \
             server stops. Its data directory has only what was written here meanwhile, and is unchanged. Give it its former \
             directory back, or {remedy}. To go on with this data instead, stop the other cluster"
        )))
    }

    /// The stage to save in `member.json`, if the next start must know why the member stopped.
    pub(crate) fn stage(&self) -> Option<Stage> {
        match self {
            Reason::Removed => Some(Stage::Removed),
            Reason::Outdated(_) => Some(Stage::Outdated),
            Reason::LostVote(Loss::LeftOut, ..) | Reason::AnnouncedFounder | Reason::UnlistedFounder => {
                Some(Stage::LeftOut)
            }
            _ => None,
        }
    }

    /// Converts the reason to the server's error. An error that is a [`Failure`] determines the
    /// exit code.
    pub(crate) fn into_error(self, deployment: Deployment) -> Error {
        let add = for_member(Remedy::Add);
        match self {
            Reason::Unusable(why) => why,
            Reason::Role(halt)
                if halt.cause == HaltCause::Displaced && deployment == Deployment::LikeEtcd =>
            {
                Failure::data(format!("{}. To join that cluster, {add}", halt.fact)).into()
            }
            Reason::Role(halt) | Reason::Twin(halt) => Failure::of_halt(&halt, deployment).into(),

            Reason::Replaced(address) => Error::new(Failure::data(format!(
                "M10: this host was replaced by the server at {address}, and isn't needed any more; don't start it again"
            ))),
            Reason::Removed => Removed.into(),
            Reason::RemovedEarlier => Failure::data(Removed).into(),

            Reason::LostVote(loss, own, others) => Failure::data(lost_vote(loss, &own, others)).into(),
            Reason::Outdated(own) => Error::new(Failure::data(format!(
                "S12: this data directory is from before its cluster has grown, and would be a second cluster. Check its mount, and \
                 give the member its newest directory back, or {}. If all other members are gone for good, --force-new-cluster goes \
                 on from this one; if the last start had that flag too, start once without it",
                for_member(Remedy::Replace(Some(own.for_advice())))
            ))),

            Reason::NotAnnounced(own) => anyhow!(
                "the cluster has no member at {}; nothing was changed: {}",
                own.peer_urls.join(","),
                for_member(Remedy::AddMember(own.for_advice()))
            ),
            Reason::AnnouncedFounder => anyhow!(
                "the other members run a cluster that has added this one: start it with --initial-cluster-state existing"
            ),
            Reason::UnlistedFounder => anyhow!(
                "the other members run a cluster that isn't the one of this --initial-cluster and --initial-cluster-token, or \
                 that has removed this member. To join it, {add}"
            ),

            Reason::Disagreement => anyhow!(
                "the members don't agree on their new cluster, and none was formed: all need the same --initial-cluster and \
                 --initial-cluster-token, and either all have restored the same snapshot in the same way, or none has"
            ),
            Reason::LoadOvertaken => anyhow!(
                "this member has a restored snapshot, but others run a cluster that was formed without it; nothing was changed. To \
                 join them, {add}. To give up all that they have instead, stop all members, restore the same snapshot on each, and \
                 start them again"
            ),
        }
    }
}

/// The error message of a voting member that has lost its votes. It advises replacing the member,
/// unless the other members are known to have no quorum.
fn lost_vote(loss: Loss, own: &Entry, others: Others) -> String {
    let why = match loss {
        // This message begins with the same words as etcd's, because scripts wait for them.
        Loss::Empty | Loss::LeftOut => {
            format!(
                "member {:x} has already been bootstrapped, and this data directory lacks its votes",
                own.id
            )
        }
        Loss::Claimed(claim) => claim.to_string(),
        Loss::OtherOwner(home) => {
            let Entry { name, peer_urls, .. } = home.record.own();
            let cluster = home.record.known.list.cluster_id;
            format!(
                "it is that of {name} at {}, in cluster {cluster:x}, and not of {}",
                peer_urls[0], own.name
            )
        }
        Loss::OtherCluster(other) => format!("its acceptor's directory belongs to another cluster, {other}"),
        Loss::Halted(fact) => fact,
    };

    let recover = for_member(Remedy::Recover);
    let replace = for_member(match others {
        Others::ServeWithoutList => Remedy::ReplaceWithoutList(AcceptorId(own.number)),
        _ => Remedy::Replace(Some(own.for_advice())),
    });
    let otherwise = match others {
        Others::Serve | Others::ServeWithoutList => {
            format!("The other members serve, so if that is lost, {replace}")
        }
        Others::HaveNoQuorum => format!(
            "No quorum answers without this member, so keep every directory. If none can come back, {recover}"
        ),
        Others::NotAsked => format!(
            "If that is lost and the other members serve, {replace}. If they are gone for good, {recover}"
        ),
    };

    format!(
        "this member can't vote with this data directory: {why}. Nothing was deleted. Check the mount first: with its own \
         directory, it starts as usual. {otherwise}"
    )
}
