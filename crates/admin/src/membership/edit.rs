//! A requested membership change, and the next roster that follows from it. This module does no
//! I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::mem::discriminant;
use std::str::FromStr;

use synod_protocol::cluster::port_of;
use synod_protocol::quorum::QuorumError;
use synod_protocol::{AcceptorId, DiskId, LearnerId, NodeId, ProposerId, QuorumSystem, Roster};

/// A list of acceptors, displayed as `a1,a2`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AcceptorList(pub Vec<AcceptorId>);

impl fmt::Display for AcceptorList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.0.iter().map(ToString::to_string).collect();
        f.write_str(&names.join(","))
    }
}

/// A requested membership change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Edit {
    /// Acceptors to be replaced: by one with another name and address, or by a new disk of their
    /// own.
    pub replace: Vec<(AcceptorId, Option<MemberAddress>)>,
    /// New members.
    pub add: Vec<MemberAddress>,
    /// Members that leave.
    pub remove: Vec<NodeId>,
    /// A member that moves to another address. Only one moves at a time, because processes that
    /// aren't at their roster addresses can't connect to each other.
    pub moved: Option<MemberAddress>,
    /// Sizes of Phase-1 and Phase-2 quorums. Absent: majorities, or as they are if the number of
    /// acceptors stays the same.
    pub quorums: Option<(usize, usize)>,
    /// Acceptors that may be silent or behind.
    pub without: BTreeSet<AcceptorId>,
    /// The number of failures that the cluster must still survive, if that may be fewer than now.
    pub survive: Option<usize>,
}

/// A member and its address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberAddress {
    /// The member's id.
    pub node: NodeId,
    /// `host:port`.
    pub address: String,
}

/// Why an edit doesn't fit.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EditError {
    /// No such member.
    #[error("there is no member {0}")]
    NoMember(NodeId),
    /// A member with this name exists.
    #[error("{0} is a member already, at {1}, so the new member needs another ID")]
    Member(NodeId, String),
    /// Two members at one address.
    #[error("{0} and {1} would have the same address, {2}")]
    Address(NodeId, NodeId, String),
    /// The replacement is not an acceptor.
    #[error("--replace applies only to acceptors, so use --add and --remove for {0}")]
    NotAcceptor(NodeId),
    /// Impossible quorum sizes.
    #[error("--quorums: {0}")]
    Quorum(#[from] QuorumError),
    /// The roster can't work.
    #[error("{0}")]
    Fault(&'static str),
}

impl FromStr for MemberAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<MemberAddress, String> {
        let (node, address) =
            text.split_once('@').ok_or_else(|| format!("`{text}` is not of the form a4@host:7101"))?;
        if address.contains('@') && address.contains(',') {
            return Err(
                "only one member can move at a time; start it at its new address, then move the next".into(),
            );
        }
        if port_of(address).map_err(|why| format!("`{address}` {why}"))? == 0 {
            return Err(format!("`{address}` isn't host:port"));
        }
        Ok(MemberAddress { node: parse_node(node)?, address: address.into() })
    }
}

/// Reads a name such as `a4`.
pub fn parse_node(text: &str) -> Result<NodeId, String> {
    let refuse = || format!("`{text}` is not a member name such as a1, p1 or l1");
    let id = text.get(1..).and_then(|id| id.parse::<u16>().ok()).filter(|id| *id > 0).ok_or_else(refuse)?;
    match &text[..1] {
        "a" => Ok(AcceptorId(id).into()),
        "p" => Ok(ProposerId(id).into()),
        "l" => Ok(LearnerId(id).into()),
        _ => Err(refuse()),
    }
}

impl Edit {
    /// The acceptors that need a disk in the cluster, with their addresses: those that aren't
    /// members, and those whose disk is replaced.
    pub(crate) fn joining_acceptors(&self, current: &Roster) -> Result<Vec<(AcceptorId, String)>, EditError> {
        let added = self.add.iter().chain(self.replace.iter().filter_map(|(_, member)| member.as_ref()));
        let mut all: Vec<(AcceptorId, String)> = Vec::new();
        for MemberAddress { node, address } in added {
            match (node, current.addresses.get(node)) {
                (NodeId::Acceptor(_), Some(known)) if known != address => {
                    return Err(EditError::Member(*node, known.clone()));
                }
                (NodeId::Acceptor(id), None) => all.push((*id, address.clone())),
                (NodeId::Acceptor(_) | NodeId::Proposer(_) | NodeId::Learner(_) | NodeId::Client(_), _) => {}
            }
        }
        for (id, _) in self.replace.iter().filter(|(_, member)| member.is_none()) {
            let address = current.addresses.get(&(*id).into()).ok_or(EditError::NoMember((*id).into()))?;
            all.push((*id, address.clone()));
        }
        Ok(all)
    }
}

/// Computes the roster that follows `current` after `edit`. `disks` are the disk ids of the joining
/// acceptors. If the edit is already applied, the result differs from `current` only in its number.
pub fn next_roster(
    current: &Roster,
    edit: &Edit,
    disks: &BTreeMap<AcceptorId, DiskId>,
) -> Result<Roster, EditError> {
    let mut next = Roster { number: current.number + 1, ..current.clone() };
    if let Some(MemberAddress { node, address }) = &edit.moved {
        let known = next.addresses.get_mut(node).ok_or(EditError::NoMember(*node))?;
        known.clone_from(address);
    }
    let replaced = edit.replace.iter().filter(|(_, member)| member.is_some()).map(|(id, _)| (*id).into());
    for node in edit.remove.iter().copied().chain(replaced) {
        next.addresses.remove(&node);
        if let NodeId::Acceptor(id) = node {
            next.disks.remove(&id);
        }
    }
    for MemberAddress { node, address } in
        edit.add.iter().chain(edit.replace.iter().filter_map(|(_, new)| new.as_ref()))
    {
        match next.addresses.insert(*node, address.clone()) {
            Some(known) if known != *address => return Err(EditError::Member(*node, known)),
            Some(_) | None => {}
        }
    }
    next.disks.extend(disks);
    for (node, address) in next.nodes() {
        // Roles of different kinds may share a server's address.
        let is_rival = |other: &NodeId| other != node && discriminant(other) == discriminant(node);
        let other = next.nodes().find(|(other, taken)| is_rival(other) && *taken == address);
        if let Some((other, _)) = other {
            return Err(EditError::Address(*node, *other, address.clone()));
        }
    }
    let acceptors: Vec<AcceptorId> = next.disks.keys().copied().collect();
    next.quorums = match edit.quorums {
        Some((phase1, phase2)) => QuorumSystem::flexible(acceptors, phase1, phase2)?,
        None if acceptors.len() == current.quorums.count() => {
            QuorumSystem::flexible(acceptors, current.quorums.phase1(), current.quorums.phase2())?
        }
        None => QuorumSystem::majority(acceptors)?,
    };
    match next.validation_error() {
        Some(fault) => Err(EditError::Fault(fault)),
        None => Ok(next),
    }
}

/// Describes the difference between two rosters in one line.
pub(super) fn difference(current: &Roster, next: &Roster) -> String {
    let mut parts = Vec::new();
    for (node, address) in next.nodes() {
        match current.addresses.get(node) {
            None => parts.push(format!("{node} joins at {address}")),
            Some(before) if before != address => parts.push(format!("{node} moves to {address}")),
            Some(_) => {}
        }
    }
    parts.extend(
        current.nodes().filter(|(node, _)| !next.contains(**node)).map(|(node, _)| format!("{node} leaves")),
    );
    let is_new =
        |(id, disk): &(&AcceptorId, &DiskId)| current.disks.get(id).is_some_and(|before| before != *disk);
    parts.extend(next.disks.iter().filter(is_new).map(|(id, _)| format!("{id} gets a new disk")));
    let quorums = &next.quorums;
    format!(
        "membership version {}: {}; then {} of {} acceptors may fail",
        next.number,
        if parts.is_empty() { "as before".into() } else { parts.join(", ") },
        quorums.failures_survived(),
        quorums.count()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn current() -> Roster {
        let members = ["a1@h:1", "a2@h:2", "a3@h:3", "p1@h:4", "l1@h:5"]
            .map(|member| member.parse::<MemberAddress>().unwrap());
        let disks: BTreeMap<_, _> = (1..=3).map(|id| (AcceptorId(id), DiskId(u64::from(id) * 11))).collect();
        Roster {
            number: 4,
            quorums: QuorumSystem::majority(disks.keys().copied()).unwrap(),
            disks,
            addresses: members.into_iter().map(|member| (member.node, member.address)).collect(),
        }
    }

    fn member(text: &str) -> MemberAddress {
        text.parse().unwrap()
    }

    fn disks(of: &[(u16, u64)]) -> BTreeMap<AcceptorId, DiskId> {
        of.iter().map(|(id, disk)| (AcceptorId(*id), DiskId(*disk))).collect()
    }

    #[test]
    fn an_acceptor_is_replaced_by_another_or_by_its_own_new_disk() {
        let other = Edit { replace: vec![(AcceptorId(2), Some(member("a4@y:1")))], ..Edit::default() };
        assert_eq!(other.joining_acceptors(&current()).unwrap(), [(AcceptorId(4), "y:1".to_string())]);
        let next = next_roster(&current(), &other, &disks(&[(4, 44)])).unwrap();
        assert_eq!((next.number, next.disks.clone()), (5, disks(&[(1, 11), (3, 33), (4, 44)])));
        assert!(!next.contains(AcceptorId(2)));
        let mut requested = next.clone();
        requested.record_arrivals(&current(), 1);
        assert_eq!(
            difference(&current(), &requested),
            "membership version 5: a4 joins at y:1, a2 leaves; then 1 of 3 acceptors may fail"
        );
        // Run again: nothing is left to do.
        assert_eq!(other.joining_acceptors(&next).unwrap(), []);
        let own = Edit { replace: vec![(AcceptorId(2), None)], ..Edit::default() };
        assert_eq!(own.joining_acceptors(&current()).unwrap(), [(AcceptorId(2), "h:2".to_string())]);
        let next = next_roster(&current(), &own, &disks(&[(2, 99)])).unwrap();
        assert_eq!(next.disks, disks(&[(1, 11), (2, 99), (3, 33)]));
        assert!(difference(&current(), &next).contains("a2 gets a new disk"));
    }

    #[test]
    fn quorums_follow_the_number_of_acceptors_unless_given() {
        let edit = Edit { add: vec![member("a4@h:6"), member("a5@h:7")], ..Edit::default() };
        let next = next_roster(&current(), &edit, &disks(&[(4, 44), (5, 55)])).unwrap();
        assert_eq!((next.quorums.phase1(), next.quorums.phase2()), (3, 3));
        let edit = Edit { quorums: Some((4, 2)), ..edit };
        let next = next_roster(&current(), &edit, &disks(&[(4, 44), (5, 55)])).unwrap();
        assert_eq!((next.quorums.phase1(), next.quorums.phase2()), (4, 2));
        let edit = Edit { quorums: Some((2, 2)), ..edit };
        assert!(matches!(
            next_roster(&current(), &edit, &disks(&[(4, 44), (5, 55)])),
            Err(EditError::Quorum(_))
        ));
    }

    #[test]
    fn mistakes_are_named() {
        let next = |edit| next_roster(&current(), &edit, &BTreeMap::new()).unwrap_err().to_string();
        let moved = |text| Edit { moved: Some(member(text)), ..Edit::default() };
        assert!(next(moved("p7@h:9")).contains("no member p7"));
        assert!(next(moved("a2@h:1")).contains("the same address"));
        assert!(next_roster(&current(), &moved("p1@h:1"), &BTreeMap::new()).is_ok(), "they share a server");
        assert!(
            next(Edit { remove: vec![ProposerId(1).into()], ..Edit::default() })
                .contains("at least one proposer")
        );
        assert!(next(Edit { add: vec![member("l1@h:9")], ..Edit::default() }).contains("a member already"));
        for text in ["a4", "x4@h:1", "a0@h:1", "a4@h", "a4@:1", "@h:1", "a1@h:1,a2@h:2", "a1@http://h:1"] {
            assert!(text.parse::<MemberAddress>().is_err(), "{text}");
        }
    }
}
