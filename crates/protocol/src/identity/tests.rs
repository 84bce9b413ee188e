//! Relations and introductions, on servers whose addresses are single digits.

use super::*;
use crate::ids::{AcceptorId, ClientId, DiskId, LearnerId, ProposerId};
use crate::transport::handshake::{Greeting, Hello};
use crate::{Cluster, QuorumSystem, Roster, Succession, wire};

pub(super) fn hosts(digits: &str) -> BTreeSet<&str> {
    (0..digits.len()).map(|at| &digits[at..=at]).collect()
}

pub(super) fn roles(host: &str) -> [NodeId; 3] {
    let id = host.parse().unwrap();
    [AcceptorId(id).into(), ProposerId(id).into(), LearnerId(id).into()]
}

/// A cluster on these hosts. An id of two digits was recovered from the first.
pub(super) fn cluster(id: u128, name: &str, digits: &str) -> Profile {
    let acceptors = Vec::from_iter(hosts(digits).iter().map(|host| AcceptorId(host.parse().unwrap())));
    let roster = Roster {
        number: 1,
        disks: acceptors
            .iter()
            .map(|it| (*it, DiskId::succeeding(ClusterId(id / 10), it.0.into())))
            .collect(),
        quorums: QuorumSystem::majority(acceptors).unwrap(),
        addresses: hosts(digits)
            .iter()
            .flat_map(|host| roles(host).map(|node| (node, host.to_string())))
            .collect(),
    };
    Profile {
        name: Some(ClusterName::new(name, None)),
        rosters: Rosters::formed(roster),
        ..Profile::new(ClusterId(id))
    }
}

#[test]
fn s13_only_a_cluster_at_a_current_address_is_more_than_a_stranger() {
    let own = Profile { name: Some(ClusterName::new("a", Some(1))), ..cluster(1, "a", "123") };
    for (id, name, etcd_id, is_unattended, expected) in [
        (12, "b", 2, false, Relation::Successor),
        (12, "a", 1, true, Relation::Successor),
        (2, "a", 1, true, Relation::Twin),
        (2, "a", 1, false, Relation::Stranger),
        (2, "a", 2, true, Relation::Stranger),
        (2, "b", 1, true, Relation::Stranger),
    ] {
        let other = Profile {
            is_unattended,
            name: Some(ClusterName::new(name, Some(etcd_id))),
            ..cluster(id, "", "1")
        };
        assert_eq!(
            [true, false].map(|is_listed| relation(&own, &other, is_listed)),
            [expected, Relation::Stranger],
            "S13: {other}"
        );
    }
}

#[test]
fn s13_of_two_loads_with_a_common_source_only_the_older_is_superseded() {
    let load = |id, sources: &[u128], time_ms, backup| {
        let mut profile = cluster(id, "a", "123");
        let mut roster = (*profile.rosters.now).clone();
        let sources = Vec::from_iter(sources.iter().copied().map(ClusterId));
        roster.set_sources(&sources, Some(Succession { time_ms, backup, is_recovery: false, roster: 1 }));
        roster.annotate(String::new(), []);
        assert_eq!(roster.sources(), sources);
        profile.rosters = Rosters::formed(roster);
        profile
    };
    let stops = |old: &Profile, new: &Profile| relation(old, new, true) == Relation::Successor;

    let old = load(2, &[8, 9], 100, Some(1));
    for (new, expected) in [
        (load(3, &[8], 101, Some(2)), true),
        (load(3, &[9], 101, None), true),
        (load(3, &[], 101, Some(1)), true),
        (load(3, &[7], 101, Some(2)), false),
        (load(3, &[8], 100, Some(1)), false),
        // It was loaded from `old`, by a host whose clock is behind.
        (load(23, &[2, 8], 99, Some(2)), true),
    ] {
        assert_eq!([stops(&old, &new), stops(&new, &old)], [expected, false], "S13: {:?}", new.rosters.now);
        assert!(!new.is_recovered());
    }
}

#[test]
fn the_largest_introduction_fits_behind_a_hello_and_other_releases_read_past_it() {
    let file = Cluster::example((99, 99, 99), "");
    let introduction = Introduction {
        starts: Starts(vec![u64::MAX; Starts::KEPT]),
        name: ClusterName::new(&"\u{10ffff}".repeat(5_000), Some(1)),
        cluster: Some(ClusterId(1)),
        layout: Layout::of(file.nodes()),
        has_quorum: true,
        lists_receiver: true,
    };
    let hello = Greeting::Hello(Hello::new(ClientId(1), AcceptorId(1), &file));
    let mut frame = Vec::new();
    wire::encode_greeting(&hello, &mut frame);
    assert_eq!(wire::introduction_of_greeting(&frame[4..]), None);
    wire::append_introduction(&introduction, &mut frame, 0);
    assert!(frame.len() < wire::CAP_BEFORE_HELLO);
    for protocol in [wire::SUPPORTED_VERSIONS.newest, wire::SUPPORTED_VERSIONS.newest + 1] {
        frame[12..16].copy_from_slice(&protocol.to_le_bytes());
        assert_eq!(wire::decode_greeting(&frame[4..]).unwrap().0, hello);
        assert_eq!(wire::introduction_of_greeting(&frame[4..]).as_ref(), Some(&introduction));
    }
}
