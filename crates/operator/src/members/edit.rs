//! What shall be different about the members, and the roster that follows from it. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use synod_protocol::cluster::port_of;
use synod_protocol::quorum::QuorumError;
use synod_protocol::{AcceptorId, DiskId, LearnerId, NodeId, ProposerId, QuorumSystem, Roster};

/// A list of acceptors for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Named(pub Vec<AcceptorId>);

impl fmt::Display for Named {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.0.iter().map(ToString::to_string).collect();
        f.write_str(&names.join(","))
    }
}

/// What shall be different.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Edit {
    /// Acceptors to be replaced: by one with another name and address, or by a new disk of their
    /// own.
    pub replace: Vec<(AcceptorId, Option<Place>)>,
    /// New members.
    pub add: Vec<Place>,
    /// Members that leave.
    pub remove: Vec<NodeId>,
    /// A member with another address. One at a time: processes that run elsewhere than the roster
    /// says can't connect to each other.
    pub moved: Option<Place>,
    /// Sizes of Phase-1 and Phase-2 quorums. Absent: majorities, or as they are if the number of
    /// acceptors stays the same.
    pub quorums: Option<(usize, usize)>,
    /// Acceptors that may be silent or behind.
    pub without: BTreeSet<AcceptorId>,
    /// Failures that the cluster must still survive, if that may be fewer than now.
    pub survive: Option<usize>,
}

/// A member and its address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// Who.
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
    #[error("{0} is a member already, at {1}; give the new one another id")]
    Member(NodeId, String),
    /// Two members at one address.
    #[error("{0} and {1} would have one address: {2}")]
    Address(NodeId, NodeId, String),
    /// Another kind of process.
    #[error("only acceptors are replaced: for {0}, say --add and --remove")]
    NotAcceptor(NodeId),
    /// Impossible quorum sizes.
    #[error("--quorums: {0}")]
    Quorum(#[from] QuorumError),
    /// The roster can't work.
    #[error("{0}")]
    Fault(&'static str),
}

impl FromStr for Place {
    type Err = String;

    fn from_str(text: &str) -> Result<Place, String> {
        let (node, address) =
            text.split_once('@').ok_or_else(|| format!("`{text}` isn't like a4@host:7101"))?;
        if address.contains('@') && address.contains(',') {
            return Err("one member moves at a time: start it at its new address, then move the next".into());
        }
        if port_of(address).map_err(|why| format!("`{address}` {why}"))? == 0 {
            return Err(format!("`{address}` isn't host:port"));
        }
        Ok(Place { node: node_of(node)?, address: address.into() })
    }
}

/// Reads a name such as `a4`.
pub fn node_of(text: &str) -> Result<NodeId, String> {
    let refuse = || format!("`{text}` is no member: they are named a1, p1, l1, ...");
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
    pub fn newcomers(&self, now: &Roster) -> Result<Vec<(AcceptorId, String)>, EditError> {
        let added = self.add.iter().chain(self.replace.iter().filter_map(|(_, place)| place.as_ref()));
        let mut all: Vec<(AcceptorId, String)> = Vec::new();
        for Place { node, address } in added {
            match (node, now.addresses.get(node)) {
                (NodeId::Acceptor(_), Some(known)) if known != address => {
                    return Err(EditError::Member(*node, known.clone()));
                }
                (NodeId::Acceptor(id), None) => all.push((*id, address.clone())),
                (NodeId::Acceptor(_) | NodeId::Proposer(_) | NodeId::Learner(_) | NodeId::Client(_), _) => {}
            }
        }
        for (id, _) in self.replace.iter().filter(|(_, place)| place.is_none()) {
            let address = now.addresses.get(&(*id).into()).ok_or(EditError::NoMember((*id).into()))?;
            all.push((*id, address.clone()));
        }
        Ok(all)
    }
}

/// The heir of `now` after `edit`. `disks` are those of the newcomers. What is done already stays
/// done: then the heir differs from `now` only in its number.
pub fn heir(now: &Roster, edit: &Edit, disks: &BTreeMap<AcceptorId, DiskId>) -> Result<Roster, EditError> {
    let mut heir = Roster { number: now.number + 1, ..now.clone() };
    if let Some(Place { node, address }) = &edit.moved {
        let known = heir.addresses.get_mut(node).ok_or(EditError::NoMember(*node))?;
        known.clone_from(address);
    }
    let replaced = edit.replace.iter().filter(|(_, place)| place.is_some()).map(|(id, _)| (*id).into());
    for node in edit.remove.iter().copied().chain(replaced) {
        heir.addresses.remove(&node);
        if let NodeId::Acceptor(id) = node {
            heir.disks.remove(&id);
        }
    }
    for Place { node, address } in
        edit.add.iter().chain(edit.replace.iter().filter_map(|(_, new)| new.as_ref()))
    {
        match heir.addresses.insert(*node, address.clone()) {
            Some(known) if known != *address => return Err(EditError::Member(*node, known)),
            Some(_) | None => {}
        }
    }
    heir.disks.extend(disks);
    for (node, address) in &heir.addresses {
        let other = heir.addresses.iter().find(|(other, taken)| *other != node && *taken == address);
        if let Some((other, _)) = other {
            return Err(EditError::Address(*node, *other, address.clone()));
        }
    }
    let acceptors: Vec<AcceptorId> = heir.disks.keys().copied().collect();
    heir.quorums = match edit.quorums {
        Some((phase1, phase2)) => QuorumSystem::flexible(acceptors, phase1, phase2)?,
        None if acceptors.len() == now.quorums.count() => {
            QuorumSystem::flexible(acceptors, now.quorums.phase1(), now.quorums.phase2())?
        }
        None => QuorumSystem::majority(acceptors)?,
    };
    match heir.fault() {
        Some(fault) => Err(EditError::Fault(fault)),
        None => Ok(heir),
    }
}

/// What changes, in a line for people.
pub(super) fn difference(now: &Roster, heir: &Roster) -> String {
    let mut parts = Vec::new();
    for (node, address) in &heir.addresses {
        match now.addresses.get(node) {
            None => parts.push(format!("{node} joins at {address}")),
            Some(before) if before != address => parts.push(format!("{node} moves to {address}")),
            Some(_) => {}
        }
    }
    parts.extend(now.addresses.keys().filter(|node| !heir.has(**node)).map(|node| format!("{node} leaves")));
    let is_new =
        |(id, disk): &(&AcceptorId, &DiskId)| now.disks.get(id).is_some_and(|before| before != *disk);
    parts.extend(heir.disks.iter().filter(is_new).map(|(id, _)| format!("{id} gets a new disk")));
    let quorums = &heir.quorums;
    format!(
        "members number {}: {}; then {} of {} acceptors may fail",
        heir.number,
        if parts.is_empty() { "as before".into() } else { parts.join(", ") },
        quorums.failures_survived(),
        quorums.count()
    )
}

#[cfg(test)]
mod tests {
    use super::heir as heir_of;
    use super::*;

    fn now() -> Roster {
        let places =
            ["a1@h:1", "a2@h:2", "a3@h:3", "p1@h:4", "l1@h:5"].map(|place| place.parse::<Place>().unwrap());
        let disks: BTreeMap<_, _> = (1..=3).map(|id| (AcceptorId(id), DiskId(u64::from(id) * 11))).collect();
        Roster {
            number: 4,
            quorums: QuorumSystem::majority(disks.keys().copied()).unwrap(),
            disks,
            addresses: places.into_iter().map(|place| (place.node, place.address)).collect(),
        }
    }

    fn place(text: &str) -> Place {
        text.parse().unwrap()
    }

    fn disks(of: &[(u16, u64)]) -> BTreeMap<AcceptorId, DiskId> {
        of.iter().map(|(id, disk)| (AcceptorId(*id), DiskId(*disk))).collect()
    }

    #[test]
    fn an_acceptor_is_replaced_by_another_or_by_its_own_new_disk() {
        let other = Edit { replace: vec![(AcceptorId(2), Some(place("a4@y:1")))], ..Edit::default() };
        assert_eq!(other.newcomers(&now()).unwrap(), [(AcceptorId(4), "y:1".to_string())]);
        let heir = heir_of(&now(), &other, &disks(&[(4, 44)])).unwrap();
        assert_eq!((heir.number, heir.disks.clone()), (5, disks(&[(1, 11), (3, 33), (4, 44)])));
        assert!(!heir.has(AcceptorId(2)));
        assert_eq!(
            difference(&now(), &heir),
            "members number 5: a4 joins at y:1, a2 leaves; then 1 of 3 acceptors may fail"
        );
        // Run again: nothing is left to do.
        assert_eq!(other.newcomers(&heir).unwrap(), []);
        let own = Edit { replace: vec![(AcceptorId(2), None)], ..Edit::default() };
        assert_eq!(own.newcomers(&now()).unwrap(), [(AcceptorId(2), "h:2".to_string())]);
        let heir = heir_of(&now(), &own, &disks(&[(2, 99)])).unwrap();
        assert_eq!(heir.disks, disks(&[(1, 11), (2, 99), (3, 33)]));
        assert!(difference(&now(), &heir).contains("a2 gets a new disk"));
    }

    #[test]
    fn quorums_follow_the_number_of_acceptors_unless_told() {
        let edit = Edit { add: vec![place("a4@h:6"), place("a5@h:7")], ..Edit::default() };
        let heir = heir_of(&now(), &edit, &disks(&[(4, 44), (5, 55)])).unwrap();
        assert_eq!((heir.quorums.phase1(), heir.quorums.phase2()), (3, 3));
        let edit = Edit { quorums: Some((4, 2)), ..edit };
        let heir = heir_of(&now(), &edit, &disks(&[(4, 44), (5, 55)])).unwrap();
        assert_eq!((heir.quorums.phase1(), heir.quorums.phase2()), (4, 2));
        let edit = Edit { quorums: Some((2, 2)), ..edit };
        assert!(matches!(heir_of(&now(), &edit, &disks(&[(4, 44), (5, 55)])), Err(EditError::Quorum(_))));
    }

    #[test]
    fn mistakes_are_named() {
        let heir = |edit| heir_of(&now(), &edit, &BTreeMap::new()).unwrap_err().to_string();
        let moved = |text| Edit { moved: Some(place(text)), ..Edit::default() };
        assert!(heir(moved("p7@h:9")).contains("no member p7"));
        assert!(heir(moved("p1@h:1")).contains("one address"));
        assert!(
            heir(Edit { remove: vec![ProposerId(1).into()], ..Edit::default() })
                .contains("at least one proposer")
        );
        assert!(heir(Edit { add: vec![place("l1@h:9")], ..Edit::default() }).contains("a member already"));
        for text in ["a4", "x4@h:1", "a0@h:1", "a4@h", "a4@:1", "@h:1", "a1@h:1,a2@h:2", "a1@http://h:1"] {
            assert!(text.parse::<Place>().is_err(), "{text}");
        }
    }
}
