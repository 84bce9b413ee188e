//! A cache of bcrypt hashes, for the users in etcd's snapshot file.
//!
//! The cluster stores passwords as Argon2 hashes, and etcd reads only bcrypt. So a gateway computes
//! a bcrypt hash when a password is set or presented there, and keeps it in memory. A user who
//! takes a snapshot with a password has just logged in, and so has a hash. Users without one can't
//! log in to the restored etcd until root sets their passwords.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use crate::authentication::password::{is_bcrypt, run_blocking};
use synod_client::rights::Secret;

/// The cost that etcd gives its own hashes.
const COST: u32 = 10;

/// For each user whose password this gateway has seen: the cluster's hash, and the bcrypt hash.
#[derive(Debug, Default)]
pub(crate) struct BcryptCache(Mutex<BTreeMap<String, (Secret, Secret)>>);

impl BcryptCache {
    pub(crate) fn get(&self, user: &str, cluster_hash: &Secret) -> Option<Secret> {
        if is_bcrypt(cluster_hash) {
            return Some(cluster_hash.clone());
        }
        let hashes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        hashes
            .get(user)
            .filter(|(cached, _)| cached == cluster_hash)
            .map(|(_, bcrypt_hash)| bcrypt_hash.clone())
    }

    /// Caches the bcrypt hash of `password`, whose hash in the cluster is `cluster_hash`.
    pub(crate) async fn record(&self, user: &str, cluster_hash: Option<Secret>, password: String) {
        if let Some(cluster_hash) = cluster_hash.filter(|cluster_hash| self.get(user, cluster_hash).is_none())
            && let Ok(Ok(bcrypt_hash)) = run_blocking(|| bcrypt::hash(password, COST)).await
        {
            self.0
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .insert(user.into(), (cluster_hash, Secret(bcrypt_hash)));
        }
    }
}
