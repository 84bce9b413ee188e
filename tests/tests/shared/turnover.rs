//! Members change while clients write and read without pause: all are replaced, and all
//! move.

use synod_admin::membership::{Edit, MemberAddress};
use synod_client::{Client, Options};
use synod_protocol::message::Status;
use synod_protocol::{AcceptorId, LearnerId, NodeId, ProposerId};

use crate::Daemons;
use crate::steady::Steady;

/// Waits until a removed process has ended itself, and deletes its data.
async fn is_removed(daemons: &mut Daemons, node: impl Into<NodeId>) {
    let node = node.into();
    let (code, log) = daemons.ended(node).await;
    assert_eq!(code, Some(3), "{log}");
    assert!(log.contains("M10") && log.contains("may be deleted"), "{log}");
    if !matches!(node, NodeId::Proposer(_)) {
        std::fs::remove_dir_all(daemons.data_dir(node)).unwrap();
    }
}

/// Gives a member another address.
async fn moves(daemons: &mut Daemons, node: NodeId) {
    let moved = Some(daemons.move_to(node));
    daemons.change(&Edit { moved, ..Edit::default() }).await;
    daemons.kill(node);
    daemons.start(node);
    daemons.wait_until_serving().await;
}

fn replace(old: u16, new: MemberAddress) -> Edit {
    Edit { replace: vec![(AcceptorId(old), Some(new))], ..Edit::default() }
}

async fn all_members_are_replaced_while_clients_go_on() {
    let mut daemons = Daemons::formed("members", (3, 2, 2)).await;
    let first = daemons.cluster.clone();
    let clients = Steady::start(&daemons).await;
    for old in 1..=3 {
        let new = daemons.start_new(AcceptorId(old + 3));
        // One of them sleeps meanwhile.
        let sleeps = old == 2;
        if sleeps {
            daemons.kill(AcceptorId(old));
        }
        daemons.change(&replace(old, new)).await;
        if sleeps {
            daemons.start(AcceptorId(old));
        }
        is_removed(&mut daemons, AcceptorId(old)).await;
        clients.go_on(&daemons, 20).await;
    }

    let add = [7, 8].map(|id| daemons.start_new(AcceptorId(id))).into();
    daemons.change(&Edit { add, ..Edit::default() }).await;
    (4..=5).for_each(|id| daemons.kill(AcceptorId(id)));
    clients.go_on(&daemons, 20).await;
    (4..=5).for_each(|id| daemons.start(AcceptorId(id)));

    let (p1, l1) = (NodeId::from(ProposerId(1)), NodeId::from(LearnerId(1)));
    let add = vec![daemons.start_new(ProposerId(3)), daemons.start_new(LearnerId(3))];
    daemons.change(&Edit { add, remove: vec![p1, l1], ..Edit::default() }).await;
    is_removed(&mut daemons, p1).await;
    is_removed(&mut daemons, l1).await;
    clients.go_on(&daemons, 20).await;

    let stays = NodeId::from(LearnerId(2));
    for node in daemons.nodes().into_iter().filter(|node| *node != stays) {
        moves(&mut daemons, node).await;
    }
    clients.go_on(&daemons, 20).await;

    let remove = vec![AcceptorId(7).into(), AcceptorId(8).into()];
    daemons.change(&Edit { remove, survive: Some(1), ..Edit::default() }).await;
    is_removed(&mut daemons, AcceptorId(7)).await;
    is_removed(&mut daemons, AcceptorId(8)).await;
    clients.go_on(&daemons, 20).await;

    // Of the first members, only l2 is where it was.
    let client = Client::connect(first, Options::default());
    client.put("after", "all").await.unwrap();
    assert_eq!(client.get("after").await.unwrap().value.as_deref(), Some(&b"all"[..]));

    // l3 restarted with the first cluster file, in which only l2's address is still right. It must
    // have found the members there before l2 moves too. Then l3 finds l2.
    let has_rejoined = async |daemons: &Daemons| match daemons.status(NodeId::from(LearnerId(3))).await {
        Some(Status::Learner(learner)) => (learner.applied.0 > 0).then_some(()),
        _ => None,
    };
    daemons.wait_for("l3 to rejoin", has_rejoined).await;
    moves(&mut daemons, stays).await;
    clients.go_on(&daemons, 20).await;
    clients.finish_well().await;
}

in_both_programs!(all_members_are_replaced_while_clients_go_on);
