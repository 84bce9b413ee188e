//! Reads etcd's member list, which a cluster in etcd mode stores as JSON in its roster. The crate
//! `synod-gateway` writes the list; this module declares only the fields that operators' tools
//! need.

use serde::Deserialize;
use synod_protocol::{AcceptorId, Roster};

#[derive(Deserialize)]
struct MemberList {
    members: Vec<Member>,
}

#[derive(Deserialize)]
pub(super) struct Member {
    pub(super) id: u64,
    pub(super) number: u16,
    pub(super) peer_urls: Vec<String>,
    pub(super) is_learner: bool,
    /// The member's `--quota-backend-bytes`, where 0 means no quota.
    quota_bytes: Option<u64>,
}

/// Returns the members in the list. There are none outside etcd mode.
pub(super) fn members(roster: &Roster) -> Vec<Member> {
    let list: Option<MemberList> = roster.annotation().and_then(|text| serde_json::from_str(text).ok());
    list.map(|list| list.members).unwrap_or_default()
}

/// Returns the storage quota that a member will set at its next start, because all voting members
/// have that value in `--quota-backend-bytes`.
pub fn quota_of_flags(roster: &Roster) -> Option<u64> {
    let members = members(roster);
    let mut voters = members.iter().filter(|member| !roster.announces(AcceptorId(member.number)));
    let first = voters.next()?.quota_bytes?;
    voters.all(|member| member.quota_bytes == Some(first)).then_some(first)
}
