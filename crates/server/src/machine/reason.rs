//! The reasons for which a server stops by itself, and their error messages.

use anyhow::{Error, anyhow};
use synod_daemon::Failure;
use synod_gateway::member_list::{Entry, Report};
use synod_protocol::advice::{Deployment, Remedy};
use synod_protocol::{AcceptorId, ClusterId, Halt, HaltCause};

use crate::composition::{Claim, Twin};
use crate::like_etcd::home::{Home, Stage};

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
    "the member has been permanently removed from the cluster, and its data directory isn't needed any \
     more\n\
     hint: to add this host again, {}",
    for_member(Remedy::Add)
)]
pub(crate) struct Removed;

fn for_member(remedy: Remedy<'_>) -> String {
    remedy.worded(Deployment::LikeEtcd)
}

impl Reason {
    pub(super) fn twin(Twin { own, caller }: &Twin, member: Option<&Entry>) -> Reason {
        let remedy = Remedy::Replace(member.map(Entry::for_advice)).worded(Deployment::Server);
        Reason::Twin(HaltCause::Displaced.because(format!(
            "S13: this server formed the empty cluster {own} while the other members of cluster {caller} were \
             unreachable. They are running again, so this server has stopped. Its data directory is unchanged, \
             and contains only the writes made in between. Restore its former data directory, or {remedy}. To \
             keep this data instead, stop the other cluster"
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
                Failure::data(format!("{}\nhint: to join that cluster, {add}", halt.fact)).into()
            }
            Reason::Role(halt) | Reason::Twin(halt) => Failure::of_halt(&halt, deployment).into(),

            Reason::Replaced(address) => Error::new(Failure::data(format!(
                "M10: this host was replaced by the server at {address}, and is no longer a member; don't start it again"
            ))),
            Reason::Removed => Removed.into(),
            Reason::RemovedEarlier => Failure::data(Removed).into(),

            Reason::LostVote(loss, own, others) => Failure::data(lost_vote(loss, &own, others)).into(),
            Reason::Outdated(own) => Error::new(Failure::data(format!(
                "S12: this data directory is from before other members were added to its cluster, and \
                 starting from it would create a \
                 second cluster\n\
                 hint: check the mount and restore the member's newest directory, or {}. If all other members are \
                 permanently lost, start with --force-new-cluster (if the last start had that flag too, first start \
                 once without it)",
                for_member(Remedy::Replace(Some(own.for_advice())))
            ))),

            Reason::NotAnnounced(own) => anyhow!(
                "the cluster has no member at {}; nothing was changed\nhint: {}",
                own.peer_urls.join(","),
                for_member(Remedy::AddMember(own.for_advice()))
            ),
            Reason::AnnouncedFounder => anyhow!(
                "cannot form a new cluster, because this member was added to a cluster that is already running\n\
                 hint: start it with --initial-cluster-state existing"
            ),
            Reason::UnlistedFounder => anyhow!(
                "the other members run a cluster that doesn't match this --initial-cluster and \
                 --initial-cluster-token, or that has removed this member\n\
                 hint: to join that cluster, {add}"
            ),

            Reason::Disagreement => anyhow!(
                "no cluster was formed, because the members' flags or snapshots differ\n\
                 hint: give all members the same --initial-cluster, --initial-cluster-token and SYNOD_AWAIT_RESTORE, \
                 and restore the same snapshot in the same way on all of them, or on none"
            ),
            Reason::LoadOvertaken => anyhow!(
                "this member has a restored snapshot, but the others run a cluster that was formed without it; \
                 nothing was changed\n\
                 hint: to join them, {add}. To discard their data instead, stop all members, restore the same \
                 snapshot on each, and start them again"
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
                "the directory belongs to member {name} at {} in cluster {cluster:x}, not to {}",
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
            format!("If that directory is lost, {replace} (the other members serve requests)")
        }
        Others::HaveNoQuorum => format!(
            "The other members have no quorum, so keep every directory. If no member can be brought back, {recover}"
        ),
        Others::NotAsked => format!(
            "If that directory is lost and the other members serve requests, {replace}. If they are permanently lost, {recover}"
        ),
    };

    format!(
        "this member can't vote with this data directory: {why}. Nothing was deleted.\n\
         hint: check the mount first, because the member starts normally with its own directory. {otherwise}"
    )
}
