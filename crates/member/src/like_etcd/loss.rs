//! The end of a member whose acceptor can never vote again. It exits, as etcd's does, because some
//! managers take any member that answers a get for healthy.
//!
//! Its directory may be the best that is left. So it advises a replacement only if the others
//! serve.

use std::fmt;

use anyhow::Error;
use synod_daemon::Failure;

use crate::member_list::Entry;

/// What is known of the other members.
#[derive(Clone, Copy, Debug)]
pub(super) enum Others {
    Serve,
    /// They serve, but can't change their member list below cluster version 4.
    ServeWithoutList,
    HaveNoQuorum,
    NotAsked,
}

/// Marks the error of such a member, and is its first words.
#[derive(Debug)]
pub(super) struct LostVote;

impl fmt::Display for LostVote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("this member can't vote with this data directory")
    }
}

/// What to run for a member that has lost its data.
pub(super) fn how_to_replace(own: &Entry) -> String {
    format!(
        "run `etcdctl member remove {:x}` and `etcdctl member add {} --peer-urls {}`, then start it with an empty data \
         directory and --initial-cluster-state existing",
        own.id,
        own.name,
        own.peer_urls.join(",")
    )
}

/// etcd's words for a voter without its data, for which scripts wait.
pub(super) fn is_empty(own: &Entry) -> String {
    format!("member {:x} has already been bootstrapped, and this data directory lacks its votes", own.id)
}

/// The error of the member `own`, with exit code 3.
pub(super) fn lost_vote(why: &str, own: &Entry, others: Others) -> Error {
    const FORCE: &str = "start the member that has the newest data with --force-new-cluster, which takes a rolled-back or damaged \
                         directory too; or give all directories to `synod --cluster DIR/member/cluster.toml admin recover --save FILE`";
    let replace = how_to_replace(own);
    let otherwise = match others {
        Others::Serve => format!("The other members serve, so if that is lost, {replace}"),
        Others::ServeWithoutList => format!(
            "The other members serve, so if that is lost, move a{0} out of this directory, start again, and run `synod admin change \
             --replace a{0}`",
            own.number
        ),
        Others::HaveNoQuorum => {
            format!(
                "No quorum answers without this member, so keep every directory. If none can come back, {FORCE}"
            )
        }
        Others::NotAsked => format!(
            "If that is lost and the other members serve, {replace}. If they are gone for good, {FORCE}"
        ),
    };
    let text = format!(
        "{why}. Nothing was deleted. Check the mount first: with its own directory, it starts as usual. {otherwise}"
    );
    Error::new(Failure::data(text)).context(LostVote)
}
