//! Reports of this release, of earlier and later ones, and damaged ones.

use synod_protocol::Slot;

use super::*;
use crate::recovery::conclusion::Kind;

/// What release 0.1.3 has saved from its own data in `tests/released`.
const RELEASED: &str = include_str!("0.1.3.report");

fn facts_of(report: &str) -> Facts {
    decode(report.as_bytes()).unwrap().unwrap()
}

#[test]
fn a_released_report_means_what_it_did() {
    let facts = facts_of(RELEASED);
    assert_eq!(facts.checksum, 0x5719_de9f_7b0e_c048);
    assert_eq!(facts.cluster, Some(ClusterId(0x1f9f_16fd_d041_aaea_13bd_b766_005c_50fa)));

    let conclusion = facts.conclusion.unwrap();
    assert_eq!(conclusion.certain, Slot(114));
    assert_eq!(conclusion.passages[2].kind, Kind::NothingMissing);

    // Release 0.1.1 claims too much after a replay on an archive.
    let replayed = RELEASED.replace("uncertain  nothing", "uncertain  an archive has no sessions");
    assert_eq!(facts_of(&replayed).conclusion.unwrap().passages[2].kind, Kind::Finding);
}

#[test]
fn facts_need_no_prose_and_do_not_disturb_its_readers() {
    let facts = Facts { predecessors: Predecessors::parse("a1 b2"), ..facts_of(RELEASED) };
    assert_eq!(facts_of(&encode(&facts, "other words\n")), facts);

    let saved = encode(&facts, RELEASED.split_once('\n').unwrap().1);
    assert_eq!(released_prose::parse(&saved), Some(facts));
}

#[test]
fn newer_or_damaged_facts_are_not_used() {
    let saved = encode(&facts_of(RELEASED), "");
    assert_eq!(decode(saved.replace(" facts 1 ", " facts 2 ").as_bytes()), Err(FactsError::Newer(2)));

    for at in saved.find(MARKER).unwrap() + MARKER.len()..saved.len() - 1 {
        let mut bytes = saved.clone().into_bytes();
        bytes[at] ^= 1;
        assert!(decode(&bytes).is_err() && decode(&bytes[..at]).is_err(), "byte {at}");
    }
}
