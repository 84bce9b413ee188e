//! The rules of S13, on servers whose addresses are single digits.

use super::*;
use crate::ids::{AcceptorId, ClientId, DiskId, LearnerId, ProposerId};
use crate::transport::handshake::{Greeting, Hello};
use crate::{Cluster, QuorumSystem, Roster, wire};

fn hosts(digits: &str) -> BTreeSet<&str> {
    (0..digits.len()).map(|at| &digits[at..=at]).collect()
}

fn roles(host: &str) -> [NodeId; 3] {
    let id = host.parse().unwrap();
    [AcceptorId(id).into(), ProposerId(id).into(), LearnerId(id).into()]
}

/// A cluster on these hosts. An id of two digits was recovered from the first.
fn cluster(id: u128, name: &str, digits: &str) -> Profile {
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

/// Each cluster's id, name, roster, and the hosts that answer for it.
type Scene<'a> = &'a [(u128, &'a str, &'a str, &'a str)];

fn sightings(scene: Scene<'_>) -> Sightings {
    let mut sightings = Sightings::default();
    for (id, name, roster, answering) in scene {
        for host in hosts(answering) {
            roles(host)
                .into_iter()
                .for_each(|node| sightings.record(node, host, Some(cluster(*id, name, roster))));
        }
    }
    sightings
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
fn s13_a_file_means_a_successor_then_its_name_then_most_of_its_addresses() {
    let cases: [(Scene<'_>, Option<u128>); 9] = [
        (&[(1, "a", "123", "23"), (12, "a", "1", "1")], Some(12)),
        (&[(1, "a", "234", "23"), (12, "a", "1", "1")], Some(1)),
        (&[(1, "a", "345", "3"), (2, "b", "12", "12")], Some(1)),
        (&[(1, "a", "1", "1"), (2, "a", "234", "23")], Some(2)),
        (&[(1, "a", "1", "1"), (2, "a", "123", "2")], Some(2)),
        (&[(1, "a", "345", "3"), (2, "a", "1", "1")], None),
        (&[(1, "a", "345", "3")], Some(1)),
        (&[(2, "b", "124", "1")], Some(2)),
        (&[(2, "b", "145", "1")], None),
    ];
    for (scene, expected) in cases {
        match sightings(scene).choose(Some(&ClusterName::new("a", None)), &hosts("123"), |_| true) {
            Ok(chosen) => assert_eq!(chosen.map(|it| it.id.0), expected, "S13: {scene:?}"),
            Err(why) => assert!(
                expected.is_none() && scene.iter().all(|it| why.contains(&ClusterId(it.0).to_string())),
                "S13: {why}"
            ),
        }
    }
}

#[test]
fn s13_a_caller_leaves_its_cluster_only_for_its_name_at_most_of_its_addresses() {
    let own = cluster(12, "a", "123");
    let cases: [(Scene<'_>, bool); 6] = [
        (&[(2, "a", "123", "12"), (12, "a", "123", "3")], true),
        (&[(2, "b", "123", "123")], false),
        (&[(2, "a", "145", "145")], false),
        (&[(2, "a", "123", "1")], false),
        (&[(1, "a", "123", "123")], true),
        (&[(2, "a", "12345", "145"), (12, "a", "123", "23")], false),
    ];
    for (scene, moves) in cases {
        assert_eq!(
            sightings(scene).replacement_of(&own, &own.addresses()).is_some(),
            moves,
            "S13: {scene:?}"
        );
    }
    // Its hosts have got new addresses, and another cluster the old ones.
    let mut renumbered = sightings(&[(2, "a", "123", "123")]);
    for (host, address) in [("1", "4"), ("2", "5")] {
        roles(host).into_iter().for_each(|node| renumbered.record(node, address, Some(own.clone())));
    }
    assert_eq!(renumbered.replacement_of(&own, &own.addresses()), None, "S13: it still serves");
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
