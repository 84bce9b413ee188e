//! The inputs and outputs of a server's state machine.

use std::time::Duration;

use synod_admin::membership::Obstacle;
use synod_daemon::RoleStop;
use synod_gateway::member_list::{Known, Report};
use synod_protocol::DiskId;
use synod_protocol::message::Formation;

use super::reason::Reason;
use crate::composition::{Claim, Founding, Twin};
use crate::like_etcd::decision::{Chore, Found};
use crate::like_etcd::home::Home;
use crate::like_etcd::{Origin, Started};
use crate::self_replacement::Finding;
use crate::self_replacement::directory::Label;
use crate::wait::Wait;

/// An input of the state machine, usually the result of a task.
#[derive(Debug)]
pub(crate) enum Event {
    /// The server starts or restarts. No role is running.
    Begin,
    /// The data directory was read.
    Found(Found),
    /// The data directory was mounted, replaced or restored since the server read it.
    DirectoryChanged,
    /// A member from `--initial-cluster` has reported its cluster. The string is its address.
    Seed(String, Report),
    /// A task can't make further progress yet, for this reason.
    Blocked(Wait),
    /// The roles have started. In etcd mode, only the acceptor runs at first.
    Started(Started),
    Surveyed(Founding),
    /// The result of [`Task::Count`].
    Counted {
        all_answer: bool,
    },
    /// A running cluster has connected to this empty server, and regards it as one of its members.
    Claimed(Box<Claim>),
    Loaded,
    /// The newest known member list, and the state of this member's acceptor if it answered.
    Listed(Known, Option<Formation>),
    /// The member list that a quorum has confirmed, or `None` after a timeout.
    Settled(Option<Known>),
    /// This server's cluster has turned out to be an accidental second cluster.
    Twin(Box<Twin>),
    /// A peer has connected with a much newer roster, which proves that this sole voter's directory
    /// is outdated.
    Forgotten,
    /// The member has found no quorum since it started.
    NoQuorum,
    /// The server at this address has taken over all of this server's roles.
    Replaced(String),
    RoleStopped(RoleStop),
    Examined(Finding),
    /// The other acceptors have reported which disk the roster lists for this server's acceptor.
    Confirmed(Result<DiskId, Obstacle>),
    /// The stopped acceptor's directory was renamed, and an empty acceptor is starting.
    SetAside,
    CannotReplace(String),
    Timer,
}

/// An output of the state machine, which the driver carries out.
#[derive(Debug)]
pub(crate) enum Action {
    Do(Task),
    /// Logs the reason occasionally, and yields an [`Event::Timer`] after a pause.
    Wait(Wait),
    /// Cancels all running tasks. The roles keep running.
    Cancel,
    /// Cancels all running tasks, and stops the roles.
    End(End),
}

/// An I/O operation that the driver runs for the state machine.
#[derive(Debug)]
pub(crate) enum Task {
    /// Makes the given change to the data directory, if any, and then reads the directory.
    Observe(Option<Chore>),
    /// Asks the members of `--initial-cluster` for their cluster. The argument is this member's
    /// directory, or `None` for a member that joins without data.
    AskSeeds(Option<Box<Home>>),
    /// Starts the roles, or only the acceptor in etcd mode. The argument is `None` for a server
    /// with a cluster file.
    Start(Option<Origin>),
    /// Logs the initial members that don't answer promptly.
    CallRoll,
    /// Finds out whether all initial members answer that they are empty.
    Count,
    /// Determines the progress of the formation.
    Survey,
    /// Saves in the home that the other members run a cluster without this member's disk.
    NoteLeftOut,
    /// Takes the next step of the formation.
    Form,
    Load,
    Serve,
    /// Starts the member's proposer, unless it is running already.
    Propose,
    /// Reads the member list. First waits until the roster's number differs from the given one, or
    /// until a timeout expires.
    Look(Option<u64>),
    /// Waits for a quorum to confirm the member list. Slow disks extend the given timeout.
    Settle(Duration),
    /// Makes all roles ask their peers for the current roster.
    LookAround,
    Sleep(Duration),
    /// Runs the background work for peers: access control at the peer port, and the tracking of
    /// members that have moved. Also checks the member record for corruption.
    TendPeers,
    /// Waits a limited time for a quorum, and yields an event only if none answers.
    AwaitQuorum,
    AwaitClaim,
    AwaitTwin,
    AwaitForgotten,
    AwaitReplacement,
    AwaitRoleStop,
    /// Examines this server's acceptor and its directory.
    Examine,
    /// Asks the other acceptors which disk the roster lists for this server's acceptor.
    Confirm,
    /// Renames the directory of the stopped acceptor, and starts an empty acceptor that will
    /// replace the given disk.
    SetAside(Label, DiskId),
    /// Asks the leader to replace the disk that `Confirm` has returned with the acceptor's new
    /// disk.
    Replace,
}

/// Why the roles are stopped.
#[derive(Debug)]
pub(crate) enum End {
    /// The new home has been loaded completely, and the server starts again.
    Loaded,
    /// The server starts again, either to apply `--force-new-cluster` or to rejoin its cluster.
    Retry,
    /// The data directory has changed, and the server starts again with the new contents.
    Reopen,
    /// The server exits.
    Stop(Box<Reason>),
}
