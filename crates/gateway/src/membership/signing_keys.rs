//! The keys that sign tokens. They exist only in memory, so no backup, archive or disk has them.
//!
//! Each gateway generates a key at its start, and lists the keys that it knows on its card.
//! Learners gossip the cards, including that of the gateway that left last. Every gateway keeps the
//! oldest few keys that it has seen and signs with the oldest, so all of them converge on one key,
//! and a restarted gateway gets that key back. Keys are lost only if all gateways and learners
//! stop.
//!
//! With etcd's `--auth-token jwt`, a gateway signs with a *lasting* key, which it derives from the
//! operator's file. Others accept that only while it is on a card, so a new file ends its tokens.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Mutex;

use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};

use crate::util::lock;

/// Maximum number of keys. More than one has signed tokens only if gateways started while they were
/// partitioned from each other.
const MAX_KEYS: usize = 4;

/// The creation time in microseconds, big-endian, and then 24 random bytes. So keys sort by age.
pub(crate) type SigningKey = [u8; 32];

/// What follows etcd's `Member` on a card. Whoever decodes a `Member` skips this field. It must be
/// the last one, because learners recognize a card with keys by its end.
#[derive(Message)]
struct CardKeys {
    #[prost(bytes = "vec", repeated, tag = "1001")]
    keys: Vec<Vec<u8>>,
}

/// The signing keys that a gateway knows. There is always at least one.
pub(crate) struct KeyRing(Mutex<BTreeSet<SigningKey>>);

/// The lasting key for this secret. Its time is zero, so it is the oldest.
pub(crate) fn lasting_key(secret: &[u8]) -> SigningKey {
    let mut key: SigningKey =
        Sha256::new().chain_update("synod tokens").chain_update(secret).finalize().into();
    key[..8].fill(0);
    key
}

fn is_lasting(key: &SigningKey) -> bool {
    key[..8] == [0; 8]
}

/// The lasting keys on the card of a running gateway.
pub(crate) fn lasting_keys(card: &[u8]) -> impl Iterator<Item = SigningKey> + use<> {
    card_keys(card).into_iter().flatten().filter(is_lasting)
}

impl KeyRing {
    pub(crate) fn new() -> KeyRing {
        let mut key: SigningKey = rand::random();
        let created_us = synod_link::host::unix_time().as_micros() as u64;
        key[..8].copy_from_slice(&created_us.to_be_bytes());
        KeyRing(Mutex::new([key].into()))
    }

    /// Adds this gateway's own [`lasting_key`].
    pub(crate) fn add(&self, key: SigningKey) {
        lock(&self.0).insert(key);
    }

    /// All keys, the signing key first.
    pub(crate) fn keys(&self) -> Vec<SigningKey> {
        lock(&self.0).iter().copied().collect()
    }

    /// An encoded `Member`, followed by the keys.
    pub(crate) fn card(&self, member: &[u8]) -> Bytes {
        let keys = self.keys().into_iter().map(Vec::from).collect();
        [member, &CardKeys { keys }.encode_to_vec()].concat().into()
    }

    /// Merges the keys on another gateway's card.
    pub(crate) fn merge(&self, card: &[u8]) {
        let mut keys = lock(&self.0);
        // A zero byte marks the card of a gateway that has left.
        keys.extend(
            card_keys(card.strip_prefix(&[0]).unwrap_or(card))
                .into_iter()
                .flatten()
                .filter(|key| !is_lasting(key)),
        );
        while keys.len() > MAX_KEYS {
            keys.pop_last();
        }
    }
}

/// Whether this is the card of a running gateway whose release has no signing keys.
pub(crate) fn is_keyless(card: &[u8]) -> bool {
    card_keys(card).is_some_and(|keys| keys.is_empty())
}

fn card_keys(card: &[u8]) -> Option<Vec<SigningKey>> {
    Some(CardKeys::decode(card).ok()?.keys.into_iter().filter_map(|key| key.try_into().ok()).collect())
}

impl fmt::Debug for KeyRing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyRing").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::etcdserverpb::Member;

    #[test]
    fn the_signing_key_outlives_any_number_of_restarts() {
        let member = Member { name: "one".into(), ..Member::default() };
        let oldest = std::array::from_fn(|at| u8::from(at == 7));
        let (plain, mut ring) = (member.encode_to_vec(), KeyRing(Mutex::new([oldest].into())));
        for _ in 0..3 * MAX_KEYS {
            let card = ring.card(&plain);
            let left = [&[0], &card[..]].concat();
            assert_eq!(Member::decode(card.clone()).as_ref(), Ok(&member));
            assert!(Member::decode(&left[..]).is_err(), "a gateway that has left is listed as a member");
            assert_eq!([&plain[..], &card, &left].map(is_keyless), [true, false, false]);
            ring = KeyRing::new();
            ring.merge(&left);
        }
        assert_eq!((ring.keys()[0], ring.keys().len()), (oldest, MAX_KEYS));
    }
}
