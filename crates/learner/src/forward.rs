//! Forwarded commands: which client sent them, under which tag. So a proposer's refusal reaches the
//! client.
//!
//! Proposers answer only refusals, so tags can't be removed when they are done: the oldest make
//! room for new ones. A client that misses a refusal sends its commands again.

use std::collections::BTreeMap;

use synod_protocol::ClientId;
use synod_protocol::cap::Cap;

/// Most tags that are remembered.
const MOST: Cap<usize> = Cap::part(1 << 16, 2..=32);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Forwarded {
    /// The last tag used.
    tag: u64,
    /// By our tag: the client, and its own tag.
    clients: BTreeMap<u64, (ClientId, u64)>,
}

impl Forwarded {
    /// Tags count from `life` on.
    pub(crate) fn new(life: u64) -> Forwarded {
        // Start in the lower half of all numbers: so tags never wrap around, and the lowest is the
        // oldest.
        Forwarded { tag: life / 2, clients: BTreeMap::new() }
    }

    /// A tag for a proposal of this learner's own.
    pub(crate) fn tag(&mut self) -> u64 {
        self.tag += 1;
        self.tag
    }

    /// A tag for the commands that `client` sent under `tag`.
    pub(crate) fn tag_for(&mut self, client: ClientId, tag: u64) -> u64 {
        let own = self.tag();
        self.clients.insert(own, (client, tag));
        if self.clients.len() > MOST.get() {
            self.clients.pop_first();
        }
        own
    }

    /// The client that sent these commands, and its own tag. Forgets them.
    pub(crate) fn take(&mut self, own: u64) -> Option<(ClientId, u64)> {
        self.clients.remove(&own)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_tags_make_room() {
        let mut forwarded = Forwarded::new(u64::MAX);
        let tags: Vec<_> =
            (0..MOST.get() as u64 + 2).map(|tag| forwarded.tag_for(ClientId(7), tag)).collect();
        assert_eq!(forwarded.clients.len(), MOST.get());
        assert_eq!((forwarded.take(tags[0]), forwarded.take(tags[1])), (None, None));
        assert_eq!(forwarded.take(tags[2]), Some((ClientId(7), 2)));
        assert_eq!(forwarded.take(tags[2]), None);
        assert!(!tags.contains(&forwarded.tag()));
    }
}
