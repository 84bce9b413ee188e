//! Manages the keys that sign authentication tokens. The keys exist only in memory, so no backup,
//! archive or disk contains them.
//!
//! Each gateway generates a key at startup. It lists all keys that it knows on its *card*, the
//! record with which it registers at the learners. Learners pass the cards on to the other
//! gateways. Every gateway keeps the oldest few keys that it has seen, and signs with the oldest.
//! All gateways thus converge on one key.
//!
//! A learner also keeps the card of the last gateway that has left. So a restarted gateway gets its
//! keys back, even if no other gateway is running. The keys are lost only when no running gateway
//! or learner knows them.
//!
//! With etcd's `--auth-token jwt`, a gateway signs with a *lasting* key, which it derives from the
//! operator's key file. Other gateways don't keep that key, and accept it only while it is on a
//! running gateway's card. Replacing the file on all members therefore revokes the tokens.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use sha2::{Digest, Sha256};

/// The maximum number of keys that a gateway keeps. Normally all tokens are signed with one key.
/// Several keys are in use if, for example, gateways started while they were partitioned from each
/// other.
const MAX_KEYS: usize = 4;

/// A key consists of its creation time in microseconds, big-endian, followed by 24 random bytes.
/// Keys therefore sort by age, oldest first.
pub(crate) type SigningKey = [u8; 32];

/// The signing keys on a card. This field is appended to etcd's `Member` message, and is skipped
/// when the card is decoded as a `Member`. It must be the card's last field, because learners check
/// a card's final bytes to see whether it has keys.
#[derive(Message)]
struct CardKeys {
    #[prost(bytes = "vec", repeated, tag = "1001")]
    keys: Vec<Vec<u8>>,
}

/// The signing keys that a gateway knows. There is always at least one.
pub(crate) struct KeyRing(Mutex<BTreeSet<SigningKey>>);

/// Derives the lasting key from `secret`. Its creation time is zero, so it sorts before all
/// generated keys.
pub fn lasting_key(secret: &[u8]) -> SigningKey {
    let mut key: SigningKey =
        Sha256::new().chain_update("synod tokens").chain_update(secret).finalize().into();
    key[..8].fill(0);
    key
}

fn is_lasting(key: &SigningKey) -> bool {
    key[..8] == [0; 8]
}

/// Returns the lasting keys on the card of a running gateway.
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
        self.0.lock().insert(key);
    }

    /// Returns all keys. The first key is the one that signs new tokens.
    pub(crate) fn keys(&self) -> Vec<SigningKey> {
        self.0.lock().iter().copied().collect()
    }

    /// Returns this gateway's card, which is the encoded `member` followed by the keys.
    pub(crate) fn card(&self, member: &[u8]) -> Bytes {
        let keys = self.keys().into_iter().map(Vec::from).collect();
        [member, &CardKeys { keys }.encode_to_vec()].concat().into()
    }

    /// Adds the keys on another gateway's card, except for lasting keys.
    pub(crate) fn merge(&self, card: &[u8]) {
        let mut keys = self.0.lock();
        // A leading zero byte marks the card of a gateway that has left.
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
            ring = KeyRing::new();
            ring.merge(&left);
        }
        assert_eq!((ring.keys()[0], ring.keys().len()), (oldest, MAX_KEYS));
    }
}
