//! Messages that their senders may not send.

use super::*;

#[test]
fn misdirected_messages_are_refused_and_change_nothing() {
    let mut world = World::open();
    for (from, message) in [
        (L1, prepare(1, 1, 0)),
        (P2, prepare(1, 1, 0)),
        (P2, accept(1, 1, 0, &[(1, "a")])),
        (P1, accept(1, 1, 0, &[(0, "slot zero")])),
        (ADMIN, accept(1, 1, 0, &[])),
        (P1, ToAcceptor::QuorumRead { round: 1, known: RosterVersion::default() }),
        (P2, ToAcceptor::Reached { ballot: ballot(1, 1), positions: DiskPositions::default() }),
        (L1, ToAcceptor::Reached { ballot: ballot(1, 1), positions: DiskPositions::default() }),
        (L1, ToAcceptor::Probe { probe: 1, known: RosterVersion::default() }),
        (P1, ToAcceptor::Form { request: 1, step: FormStep::Query }),
        (P1, ToAcceptor::Status { request: 1 }),
        (ADMIN, ToAcceptor::Fetch(Fetch { first: Slot(1), last: Slot(1) })),
    ] {
        assert_eq!(world.refuses(from, message).from, from);
    }
    let none = ToAcceptor::Prepare { ballot: Ballot::NONE, after: Slot(0) };
    world.refuses(NodeId::Proposer(ProposerId(0)), none);
}
