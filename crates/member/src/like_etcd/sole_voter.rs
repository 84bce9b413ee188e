//! A member that takes itself for the only voter may have forgotten that its cluster has grown: its
//! directory is a copy from before that.
//!
//! It would be a quorum of its own, so no other process could stop it (S12). But the other members
//! keep dialing it. So it listens for them before it leads, and goes on listening afterwards.

use synod_daemon::Failure;

use super::config::MemberConfig;
use super::home::Record;
use super::loss::how_to_replace;
use crate::composition::Calls;
use crate::member_list::Registry;
use crate::syntax::is_connectable;

/// Whether others could call this member at its peer URLs, so that listening for them makes sense.
pub(super) fn can_be_dialed(config: &MemberConfig) -> bool {
    config.peer_urls.iter().any(|url| is_connectable(url))
}

/// Completes when a caller knows a roster that this member has forgotten. A sole voter has voted
/// for each next roster, and is needed for the one after it.
pub(super) async fn until_outdated(mut calls: Calls<'_>, registry: &Registry) {
    loop {
        let (hello, _) = calls.next().await;
        let is_forgotten = || {
            let known = registry.known();
            hello.standing.cluster == known.cluster
                && registry.own().is_some_and(|own| known.list.is_sole_voter(own.number))
                && hello.known.0 > known.roster + 1
        };
        if is_forgotten() {
            // The record may lag behind the acceptor.
            registry.settled().await;
            if is_forgotten() {
                return;
            }
        }
    }
}

pub(super) fn outdated(record: &Record) -> anyhow::Error {
    let text = format!(
        "S12: this data directory is from before its cluster has grown, and would be a second cluster. Check its mount, and give the member its newest \
         directory back, or {}. If all other members are gone for good, --force-new-cluster goes on from this one; if the last start \
         had that flag too, start once without it",
        how_to_replace(record.own())
    );
    Failure::data(text).into()
}
