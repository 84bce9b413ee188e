//! Discovers the running gateways. Gateways aren't in the roster. But each gateway registers with
//! the learners by sending them a *card*, a record that describes the gateway.

use bytes::Bytes;
use prost::Message;

use crate::rpc::{Connection, STATUS_TIMEOUT};
use crate::scoped_cluster::ScopedCluster;

/// A gateway's card. Its encoding is etcd's `Member` message, with additional fields that older
/// gateways ignore.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Card {
    #[prost(string, repeated, tag = "4")]
    pub(crate) client_urls: Vec<String>,
    #[prost(string, tag = "1000")]
    pub(crate) release: String,
    /// Why one of the gateway's certificates is unusable. The gateway adds this to each heartbeat.
    #[prost(string, optional, tag = "996")]
    pub(crate) certificate_fault: Option<String>,
}

/// The cards that the learners have. A card appears once for each learner that has it.
#[derive(Default)]
pub(crate) struct Gateways {
    pub(crate) running: Vec<Card>,
    /// The gateways that have disconnected from a learner, and may have returned since. A learner
    /// of release 0.1.5 remembers only the last one.
    pub(crate) departed: Vec<Card>,
}

/// Asks the learners for the cards of all gateways.
pub(crate) async fn known_gateways(cluster: &ScopedCluster) -> Gateways {
    let query = |mut connection: Connection| async move {
        // The request for the cards also registers the sender's own card, which the learner then
        // shows to the gateways. This process is no gateway, so it sends a card that can't be
        // decoded. The gateways ignore such a card.
        let no_member = Bytes::from_static(&[0xff]);
        Ok(connection.status_and_cards(&no_member).await?.1)
    };

    let replies = cluster.poller(cluster.learners.keys().copied(), STATUS_TIMEOUT).once(query).await;
    let mut gateways = Gateways::default();
    for card in replies.into_iter().filter_map(|(_, cards)| cards.ok()).flatten() {
        // A leading zero byte marks the card of a gateway that has left.
        match card.strip_prefix(&[0]) {
            Some(card) => gateways.departed.extend(Card::decode(card).ok()),
            None => gateways.running.extend(Card::decode(card).ok()),
        }
    }
    gateways
}
