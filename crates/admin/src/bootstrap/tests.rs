//! Plans for every combination of states of three acceptors.

use synod_protocol::ProposerId;
use synod_protocol::message::LegacyFormation;

use super::*;

const FRESH: u128 = 9;
const OURS: u128 = 5;
const OTHER: u128 = 6;

fn disk(id: u16) -> DiskId {
    DiskId(u64::from(id) * 11)
}

fn cluster() -> Cluster {
    Cluster::example((3, 1, 1), "")
}

/// The members of a formation of these acceptors.
fn first() -> Roster {
    Roster::first(&cluster(), (1..=3).map(|id| (AcceptorId(id), disk(id))).collect())
}

fn id_of(formation: u128) -> ClusterId {
    first().cluster(formation, &cluster().limits)
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Empty,
    Prepared,
    /// Prepared under another formation.
    PreparedOther,
    /// Prepared under this formation, but with a disk that the open acceptors don't know.
    PreparedOtherDisk,
    Open,
    OpenOther,
}

const KINDS: [Kind; 6] =
    [Kind::Empty, Kind::Prepared, Kind::PreparedOther, Kind::PreparedOtherDisk, Kind::Open, Kind::OpenOther];

fn state(id: u16, kind: Kind) -> Formation {
    let open = |formation| Formation::Open { disk: disk(id), cluster: id_of(formation) };
    match kind {
        Kind::Empty => Formation::Empty,
        Kind::Prepared => Formation::Prepared { formation: OURS, disk: disk(id) },
        Kind::PreparedOther => Formation::Prepared { formation: OTHER, disk: disk(id) },
        Kind::PreparedOtherDisk => Formation::Prepared { formation: OURS, disk: DiskId(999) },
        Kind::Open => open(OURS),
        Kind::OpenOther => open(OTHER),
    }
}

fn combinations() -> impl Iterator<Item = [Kind; 3]> {
    KINDS
        .into_iter()
        .flat_map(|a| KINDS.into_iter().flat_map(move |b| KINDS.into_iter().map(move |c| [a, b, c])))
}

fn planned(kinds: [Kind; 3]) -> Result<Plan, FormError> {
    let states = (1..).zip(kinds).map(|(id, kind)| (AcceptorId(id), state(id, kind))).collect();
    plan(&cluster(), &states, FRESH)
}

#[test]
fn s12_an_empty_acceptor_is_never_prepared_once_any_is_open() {
    let mut refused = 0;
    for kinds in combinations() {
        let open = kinds.iter().any(|kind| matches!(kind, Kind::Open | Kind::OpenOther));
        let planned = planned(kinds);
        if open && kinds.contains(&Kind::Empty) {
            refused += 1;
            assert!(
                matches!(planned, Err(FormError::LostDisk(_) | FormError::DifferentClusters(_))),
                "{kinds:?}: {planned:?}"
            );
        } else if open {
            assert!(!matches!(planned, Ok(Plan::Prepare { .. })), "{kinds:?}: {planned:?}");
        }
    }
    assert!(refused > 50, "{refused}");
}

#[test]
fn s12_none_is_opened_before_all_are_prepared_under_one_formation() {
    for kinds in combinations() {
        let Ok(Plan::Open { formation, first, prepared }) = planned(kinds) else { continue };
        assert!(!kinds.contains(&Kind::Empty), "{kinds:?}");
        let mut formations: Vec<_> = (1..)
            .zip(kinds)
            .map(|(id, kind)| match state(id, kind) {
                Formation::Prepared { formation, .. } => formation,
                Formation::Open { cluster, .. } if cluster == id_of(OURS) => OURS,
                Formation::Open { .. } => OTHER,
                Formation::Empty | Formation::Earlier(_) => panic!("{kinds:?}"),
            })
            .collect();
        formations.dedup();
        assert_eq!(formations, [formation], "{kinds:?}");
        assert_eq!(first.disks.len(), 3);
        for (id, kind) in (1..).zip(kinds) {
            let id = AcceptorId(id);
            let open = matches!(kind, Kind::Open | Kind::OpenOther);
            assert_eq!(prepared.contains(&id), !open, "{kinds:?}");
            let known = state(id.0, kind).disk().unwrap();
            assert!(first.is_member((id, known)), "{kinds:?}");
        }
    }
}

#[test]
fn each_combination_has_its_plan() {
    use Kind::*;
    let all = |empty: &[u16]| empty.iter().map(|id| AcceptorId(*id)).collect::<Vec<_>>();
    assert_eq!(
        planned([Empty, Empty, Empty]).unwrap(),
        Plan::Prepare { formation: FRESH, empty: all(&[1, 2, 3]) }
    );
    assert_eq!(
        planned([Prepared, Empty, Prepared]).unwrap(),
        Plan::Prepare { formation: OURS, empty: all(&[2]) }
    );
    let open = |prepared: &[u16]| Plan::Open { formation: OURS, first: first(), prepared: all(prepared) };
    assert_eq!(planned([Prepared, Prepared, Prepared]).unwrap(), open(&[1, 2, 3]));
    assert_eq!(planned([Prepared, Open, Prepared]).unwrap(), open(&[1, 3]));
    assert_eq!(planned([Open, Open, Open]).unwrap(), Plan::Formed(id_of(OURS)));
    assert!(matches!(planned([Prepared, PreparedOther, Empty]), Err(FormError::Mixed(_))));
    assert!(
        matches!(planned([Open, PreparedOther, Open]), Err(FormError::Stranger(AcceptorList(ids))) if ids == all(&[2]))
    );
    assert!(
        matches!(planned([Open, Open, PreparedOtherDisk]), Err(FormError::Stranger(AcceptorList(ids))) if ids == all(&[3]))
    );
    assert!(
        matches!(planned([Open, Empty, Prepared]), Err(FormError::LostDisk(AcceptorList(ids))) if ids == all(&[2]))
    );
    assert!(matches!(planned([Open, OpenOther, Prepared]), Err(FormError::DifferentClusters(_))));
}

/// a2's disk was replaced before rosters were known.
#[test]
fn s12_disks_of_an_earlier_release_determine_the_first_roster_together() {
    let since = Ballot { round: 4, proposer: ProposerId(1), life: 1 };
    let legacy = |id: u16, disk: DiskId, replaced: &[u64]| LegacyFormation {
        disk,
        cluster: ClusterId(70),
        formation: OURS,
        disks: first().disks,
        replaced: replaced
            .iter()
            .map(|new| (AcceptorId(2), (since, DiskId(*new))))
            .filter(|_| id != 2)
            .collect(),
    };
    let states = |second: DiskId| -> BTreeMap<AcceptorId, Formation> {
        let disks = [(1, disk(1)), (2, second), (3, disk(3))];
        disks.map(|(id, disk)| (AcceptorId(id), Formation::Earlier(legacy(id, disk, &[99]).into()))).into()
    };
    let Ok(Plan::Open { formation: OURS, first: roster, prepared }) =
        plan(&cluster(), &states(DiskId(99)), FRESH)
    else {
        panic!("all are there");
    };
    assert_eq!((roster.disks[&AcceptorId(2)], prepared.len()), (DiskId(99), 3));
    let old = plan(&cluster(), &states(disk(2)), FRESH).unwrap_err();
    assert!(matches!(&old, FormError::Replaced(AcceptorList(ids)) if ids == &[AcceptorId(2)]), "{old}");
}
