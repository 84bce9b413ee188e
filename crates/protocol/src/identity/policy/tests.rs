//! The table of S13, on servers whose addresses are single digits. Callers have the name "a", and
//! the addresses 1, 2 and 3.
//!
//! A cluster is written `ID NAME ROSTER ANSWERING`, and an id of two digits was recovered from the
//! first. More words may follow: `<ID` for a source, `#N` for etcd's cluster id, `changed` if its
//! members have, `walled` if its acceptors can't be reached, and `named` if its roster spells the
//! addresses in another way. `restored` makes a recovery a restore, whose record is in the roster
//! that `changed` has made, and `grown` is a change after that. With `apart`, the last learner has
//! address 5. `refuse HOSTS` are those that are down, but not silent.

use std::sync::Arc;

use super::*;
use crate::identity::tests::{cluster, hosts, roles};
use crate::identity::{Layout, Starts};
use crate::ids::{LearnerId, ProposerId};

/// The caller, what it has seen before, what it sees now, and the verdict.
const TABLE: &[(&str, &str, &str, &str)] = &[
    // A first choice: a successor, then the name, then most addresses.
    ("file", "", "", "Wait TooFewAnswers"),
    ("file", "", "1 a 123 23, 12 a 1 1", "Move 12 FewAddresses"),
    ("file", "", "1 a 234 23, 12 a 1 1", "Move 1 MostAddresses"),
    ("file", "", "1 a 345 3, 2 b 12 12", "Move 1 FewAddresses"),
    ("file", "", "1 a 1 1, 2 a 234 23", "Move 2 MostAddresses"),
    ("file", "", "1 a 1 1, 2 a 123 2", "Move 2 MostAddresses"),
    ("file", "", "1 a 345 3, 2 a 1 1", "Refuse Tie"),
    ("file", "", "2 b 124 1", "Move 2 MostAddresses"),
    ("file", "", "2 b 145 1", "Refuse OtherName"),
    // Few addresses do if the others refuse, or the cluster's past explains their silence.
    ("file", "", "1 a 345 3, refuse 12", "Move 1 FewAddresses"),
    ("file", "", "1 a 345 3, refuse 1", "Wait SilentAddresses"),
    ("file", "", "1 a 345 3 changed", "Move 1 FewAddresses"),
    ("file", "", "2 a 145 145 <1", "Wait SilentAddresses"),
    ("file", "", "12 a 145 145 <1", "Move 12 FewAddresses"),
    ("file", "", "12 a 145 145 <1 restored", "Wait SilentAddresses"),
    ("file", "", "12 a 145 145 <1 changed restored", "Wait SilentAddresses"),
    ("file", "", "12 a 145 145 <1 changed restored grown", "Move 12 FewAddresses"),
    ("file", "", "12 b 145 145 <1", "Refuse OtherName"),
    ("endpoints", "", "12 b 145 145 <1", "Move 12 FewAddresses"),
    ("endpoints", "", "1 a 1 1", "Wait SilentAddresses"),
    ("endpoints", "", "1 a 1 1, refuse 2", "Move 1 FewAddresses"),
    // Spelling decides nothing.
    ("endpoints", "", "1 a 123 1 named", "Move 1 MostAddresses"),
    ("endpoints", "", "1 a 1 1 named", "Wait SilentAddresses"),
    ("file", "1 a 123 123", "2 a 123 12 named", "Move 2 Replacement"),
    // A client leaves for a successor, or for its name at most of its members' addresses.
    ("file", "1 a 123 123", "1 a 123 23, 12 b 1 1", "Move 12 Successor"),
    ("file", "1 a 123 123", "1 a 123 12, 12 a 3 3 restored", "Move 12 Successor"),
    ("file", "1 a 123 123 apart", "1 a 123 123 apart, 12 a 5 5 restored", "Stay"),
    ("file", "1 a 123 123 apart", "1 a 123 123 apart, 12 a 5 5", "Move 12 Successor"),
    ("file", "1 a 123 123", "2 a 123 12, 1 a 123 3", "Move 2 Replacement"),
    ("endpoints", "1 a 123 123", "2 a 123 23, 1 a 123 1", "Move 2 Replacement"),
    ("file", "1 a 123 123", "2 b 123 123", "Refuse TakenAddresses"),
    ("file", "1 a 123 123", "2 a 145 145", "Refuse TakenAddresses"),
    ("file", "1 a 123 123", "2 a 145 145, 1 a 123 2", "Wait TakenAddresses"),
    ("file", "1 a 123 123", "2 b 145 145", "Wait TakenAddresses"),
    ("file", "1 a 123 123", "2 a 123 1", "Wait TooFewAnswers"),
    ("file", "1 a 123 123", "2 a 12345 145, 1 a 123 23", "Stay"),
    ("file", "1 a 123 123", "refuse 123", "Stay"),
    // Its hosts have got new addresses, and another cluster the old ones.
    ("file", "1 a 123 123", "2 a 123 123, 1 a 123 45 walled", "Stay"),
    ("file", "1 a 123 123", "2 a 123 12 walled", "Move 2 Replacement"),
    // etcdutl gives a restored cluster another id of etcd's.
    ("file", "1 a 123 123 #1", "2 a 123 12 #2 <1", "Move 2 Replacement"),
    ("file", "2 a 123 123 #2 <1", "3 a 123 12 #3 <1", "Move 3 Replacement"),
    ("file", "2 a 123 123 #2 <1; 3 a 123 123 #3 <1", "4 a 123 12 #4 <2", "Move 4 Replacement"),
    ("file", "12 a 123 123 #1", "3 a 123 12 #3 <1", "Move 3 Replacement"),
    ("file", "1 a 123 123 #1", "2 a 123 123 #2 <7", "Refuse TakenAddresses"),
    ("file", "1 a 123 123 #1", "2 b 123 123 #2 <1", "Refuse TakenAddresses"),
    ("file", "1 a 123 123 #1", "2 a 12345 145 #2 <1", "Refuse TakenAddresses"),
    // A client stays with a cluster that serves it, even if it chose that one on few addresses.
    ("file", "2 a 1 1, refuse 23", "2 a 1 1, 1 a 123 23", "Stay"),
    ("file", "2 a 1 1 <1, refuse 23; 3 a 1 1 <1", "3 a 1 1, 1 a 123 23", "Stay"),
    ("file", "2 a 1 1, refuse 23", "2 a 1 1, 1 a 123 2", "Stay"),
    ("endpoints", "2 b 1 1, refuse 23", "2 b 1 1, 1 a 123 23", "Stay"),
    ("endpoints", "2 b 1 1 <1, refuse 23", "2 b 1 1, 1 a 234 23", "Stay"),
    ("file", "1 a 345 345 changed", "1 a 345 345, 2 a 12 12 <1", "Stay"),
    ("endpoints", "1 a 345 345 changed", "1 a 345 345, 2 b 12 12", "Stay"),
    ("file", "1 a 123 123", "1 a 345 345 changed, 2 a 12 12", "Stay"),
    // Only the end of a rehearsal leads back to a predecessor.
    ("file", "12 a 145 145 <1", "12 a 145 145, 1 a 123 23", "Stay"),
    ("file", "12 a 1 1 <1", "12 a 1 1, 1 a 234 23", "Stay"),
    ("file", "12 a 1 1 <1", "1 a 123 23", "Stay"),
    ("file", "1 a 123 123; 12 a 1 1", "1 a 123 23", "Stay"),
    ("file", "1 a 123 123; 12 b 145 145", "1 a 123 23", "Stay"),
    ("file", "1 a 123 123; 12 b 145 145", "1 a 123 123", "Move 1 Replacement"),
    ("file", "12 a 1 1 <1; 3 a 1 1 <12", "3 a 1 1, 1 a 123 23", "Stay"),
    ("file", "12 a 1 1 <1; 3 a 1 1 <12", "1 a 123 23", "Stay"),
    ("file", "3 a 1 1 <12 <1, refuse 23", "3 a 1 1, 1 a 123 23", "Stay"),
    ("file", "4 a 1 1 <3 <12, refuse 23", "4 a 1 1 <3 <12, 1 a 123 23", "Stay"),
    ("file", "3 a 1 1 <12 <1, refuse 23; 4 a 1 1 <3 <12", "4 a 1 1, 1 a 123 23", "Stay"),
    ("file", "2 a 1 1 <1, refuse 23; 3 a 1 1 <2 <1", "3 a 1 1, 1 a 123 23", "Stay"),
    ("file", "3 a 1 1 <2 <1, refuse 23", "3 a 1 1, 2 a 123 23 <1", "Stay"),
    ("file", "4 a 1 1 <2 <1, refuse 23", "4 a 1 1, 3 a 123 23 <2 <1", "Stay"),
    ("file", "12 a 123 123", "1 a 123 123", "Move 1 Replacement"),
    // During an outage, the source of a restore must answer at most of the current addresses.
    ("file", "2 a 1 1 <1, refuse 23", "1 a 123 23, refuse 1", "Wait TooFewAnswers"),
    ("file", "2 a 1 1, refuse 23", "1 a 123 23", "Wait TooFewAnswers"),
    ("endpoints", "4 a 1 1 <3 <2, refuse 23", "1 a 123 23", "Wait TooFewAnswers"),
    ("file", "2 a 124 124 <1", "1 a 123 23", "Wait TooFewAnswers"),
    ("file", "2 b 124 124 <1", "1 a 123 23", "Wait TooFewAnswers"),
    ("file", "2 a 1 1 <1, refuse 23", "1 a 123 12", "Move 1 Replacement"),
    ("file", "1 a 123 123", "2 a 124 14 <1", "Move 2 Replacement"),
    // The daemons p3 and l3. What they have seen before is their data.
    ("daemon", "1 a 123 1", "2 a 123 123", "Move 1 Data"),
    ("daemon", "", "1 a 345 3, 2 a 12 12", "Move 1 FewAddresses"),
    ("daemon", "", "2 b 145 1", "Refuse OtherName"),
    ("proposer", "", "1 a 123 12", "Move 1 MostAddresses"),
    ("proposer", "", "1 a 1 1, refuse 23", "Wait TooFewAnswers"),
    ("learner", "", "1 a 1 1, refuse 23", "Move 1 FewAddresses"),
    ("learner", "", "1 a 1 1", "Wait TooFewAnswers"),
    ("learner", "1 a 123 1", "2 a 12 12", "Stay"),
    ("learner", "1 a 123 1", "2 a 123 12", "Move 2 MostAddresses"),
    // A server's directories.
    ("server", "", "", "Wait TooFewAnswers"),
    ("server", "1 a 123 1", "", "Move 1 Data"),
    ("server", "1 a 123 1, 2 a 123 1", "", "Refuse MixedData"),
    // The server at address 1. What it has seen before is a cluster that calls.
    ("founder", "1 a 123 2", "", "Refuse Twin"),
    ("founder", "1 b 123 23", "", "Stay"),
    ("founder", "1 a 234 23", "", "Stay"),
    ("member", "1 a 123 23", "2 a 1 1", "Refuse Twin"),
    ("member", "1 a 123 2", "2 a 1 1", "Stay"),
    ("member", "1 a 123 23", "2 a 145 145", "Stay"),
    ("member", "1 a 12345 345", "2 a 12 1", "Wait TooFewAnswers"),
    ("member", "1 a 12345 345", "2 a 12 12", "Refuse Twin"),
    // `synod status`, on the cluster with the highest id.
    ("observer", "1 a 123 123", "1 a 123 123", "Stay"),
    ("observer", "1 a 123 123", "1 a 123 12, 2 a 3 3", "Refuse ForeignCluster"),
    ("observer", "1 a 123 123", "1 a 123 12, 2 b 3 3 walled", "Refuse ForeignCluster"),
    ("observer", "1 a 123 123", "1 a 123 12, 2 a 3 3 walled", "Wait LeftOver"),
];

fn profile(words: &[&str]) -> Profile {
    let numbers =
        |mark: char| words.iter().filter_map(move |word| word.strip_prefix(mark)?.parse::<u64>().ok());
    let mut profile = cluster(words[0].parse().unwrap(), "", words[2]);
    profile.name = Some(ClusterName::new(words[1], numbers('#').next()));

    let roster = Arc::make_mut(&mut profile.rosters.now);
    roster.number += u64::from(words.contains(&"changed"));
    if words.contains(&"named") {
        roster.addresses.values_mut().for_each(|address| address.insert_str(0, "host"));
    }
    if words.contains(&"apart") {
        roster.addresses.insert(LearnerId(3).into(), "5".into());
    }
    let restore = crate::Succession { time_ms: 1, backup: None, is_recovery: false, roster: roster.number };
    let sources = Vec::from_iter(numbers('<').map(|id| ClusterId(id.into())));
    roster.set_sources(&sources, words.contains(&"restored").then_some(restore));
    roster.number += u64::from(words.contains(&"grown"));
    profile
}

fn sightings(scene: &str) -> Sightings {
    let mut seen = Sightings::default();
    for host in 1..=5 {
        for spelling in [format!("{host}"), format!("host{host}")] {
            seen.record_sockets(&spelling, [([10, 0, 0, host], 1).into()]);
        }
    }

    for words in scene.split_terminator(", ").map(|part| Vec::from_iter(part.split(' '))) {
        let answer = (words[0] != "refuse").then(|| profile(&words));
        let is_walled = words.contains(&"walled");
        if is_walled {
            seen.record_quorum(profile(&words).id);
        }
        for host in hosts(words[if answer.is_some() { 3 } else { 1 }]) {
            let reached = roles(host).into_iter().skip(usize::from(is_walled));
            reached.for_each(|node| seen.record(node, host, answer.clone()));
        }
    }
    seen
}

fn verdict_of_client(mut client: ClientKnowledge, past: &str, now: &Sightings) -> Verdict {
    for seen in past.split_terminator("; ").map(sightings) {
        match judge(Caller::Client(&client), &seen) {
            Verdict::Move(cluster, ground) => client.move_to(cluster, ground, &seen),
            other => panic!("S13: {past} has led to {other:?}"),
        }
    }
    judge(Caller::Client(&client), now)
}

fn verdict_of(who: &str, past: &str, now: &Sightings) -> Verdict {
    let file = Cluster::example((1, 1, 1), "").with_rosters(&cluster(1, "", "123").rosters, None);
    let file = &Cluster { name: "a".into(), ..file };
    let endpoints = ["1", "2", "3"].map(String::from);
    match who {
        "file" => return verdict_of_client(ClientKnowledge::of_file(file), past, now),
        "endpoints" => return verdict_of_client(ClientKnowledge::of_endpoints(&endpoints), past, now),
        _ => {}
    }

    let name = &ClusterName::new("a", None);
    let past = sightings(past);
    let known = Vec::from_iter(past.clusters().cloned());
    let last = || now.clusters().last().unwrap();
    let is_listed = || known[0].addresses().contains("1");

    let tie = known.first().map_or(Tie::OnlyFile, |own| Tie::OwnData(own.id));
    let node = if who == "learner" { LearnerId(3).into() } else { ProposerId(3).into() };
    let daemon = Daemon { node, name, file, tie };
    match who {
        "daemon" => judge(Caller::Daemon(daemon), now),
        "proposer" | "learner" => judge(Caller::Adopter(daemon, last().id), now),
        "server" => judge(Caller::Server(&known), now),
        "founder" => judge(Caller::Founder { name, caller: &known[0], is_listed: is_listed() }, now),
        "observer" => judge(Caller::Observer(known.first(), last()), now),
        "member" => {
            let introduction = Introduction {
                name: name.clone(),
                cluster: Some(known[0].id),
                layout: Layout::of(file.with_rosters(&known[0].rosters, None).nodes()),
                has_quorum: past.has_quorum(&known[0]),
                lists_receiver: is_listed(),
                starts: Starts::default(),
            };
            judge(Caller::Member(&Profile { is_unattended: true, ..last().clone() }, &introduction), now)
        }
        _ => panic!("no caller is called {who}"),
    }
}

#[test]
fn s13_each_caller_stays_moves_waits_or_refuses_as_the_table_says() {
    for (who, past, now, expected) in TABLE {
        let seen = sightings(now);
        let verdict = verdict_of(who, past, &seen);
        let words = match &verdict {
            Verdict::Move(cluster, ground) => format!("Move {} {ground:?}", cluster.0),
            other => Vec::from_iter(format!("{other:?}").split(['(', ')']).take(2)).join(" "),
        };
        assert_eq!(words, *expected, "S13: {who} after [{past}] sees [{now}]");

        if let (Verdict::Refuse(reason), "file" | "endpoints") = (verdict, *who) {
            let why = reason.to_string();
            assert!(seen.clusters().all(|it| why.contains(&it.id.to_string())), "S13: {why}");
        }
    }
}
