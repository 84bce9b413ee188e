//! The keys, values and users that the clients of the noisy-neighbour experiment share.

use synod_client::rights::Actor;
use synod_client::{Client, Cluster, Options};

/// The number of keys with values of 1 MB.
pub(super) const LARGE_KEYS: u32 = 4;
/// The prefix of the keys with values of 1 MB.
pub(super) const LARGE_PREFIX: &str = "greedy/large/";
pub(super) const KEY: &str = "greedy/key";
pub(super) const VALUE: &[u8] = &[0; 256];
pub(super) const WATCHES: usize = 10_000;

/// A new client that acts for `user`.
pub(super) fn client_of(user: &str, cluster: &Cluster) -> Client {
    Client::acting_for(Some(Actor::User(user.into())), cluster.clone(), Options::default())
}
