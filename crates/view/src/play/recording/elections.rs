//! Elections of a recorded minute: no message says that a proposer leads, so that is inferred from
//! a quorum of promises.

use std::collections::BTreeMap;

use synod_admin::explain::{LastMinute, RecordedMessage};
use synod_protocol::trace::summary::MessageSummary;
use synod_protocol::{Ballot, NodeId};

use super::{Event, recent};

/// Who got enough promises, and when.
pub(super) fn elections(minute: &LastMinute) -> Vec<(i64, Event)> {
    let mut promised: BTreeMap<Ballot, Vec<(i64, NodeId)>> = BTreeMap::new();
    for message in recent(minute) {
        let MessageSummary::Promise { ballot, .. } = message.brief else { continue };
        // A leader that has died has no trace of when promises came. Its requests for votes show
        // that they did.
        let has_died =
            minute.gone.iter().any(|gone| gone.who == message.to && gone.from_us > message.sent_us);
        let asks = |it: &RecordedMessage| matches!(it.brief, MessageSummary::Accept { ballot: it, .. } if it == ballot);
        let inferred = || (has_died && recent(minute).any(asks)).then(|| message.sent_us + 1);
        if let Some(us) = message.arrived_us.or_else(inferred) {
            promised.entry(ballot).or_default().push((us, message.from));
        }
    }
    let elected = |(ballot, mut promises): (Ballot, Vec<(i64, NodeId)>)| {
        promises.sort_unstable();
        promises.truncate(minute.promises);
        let (us, _) = *promises.last().filter(|_| promises.len() == minute.promises)?;
        // Whoever has heard of a higher ballot steps down, and needs no more promises.
        let refuses = |it: &RecordedMessage| matches!(it.brief, MessageSummary::Nack { ballot: it, .. } if it == ballot);
        if recent(minute).any(|it| refuses(it) && it.arrived_us.is_some_and(|delivered| delivered <= us)) {
            return None;
        }
        let mut promised: Vec<NodeId> = promises.iter().map(|(_, acceptor)| *acceptor).collect();
        promised.sort_unstable();
        Some((us, Event::Leads { who: ballot.proposer.into(), ballot, promised }))
    };
    promised.into_iter().filter_map(elected).collect()
}
