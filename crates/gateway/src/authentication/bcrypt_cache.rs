//! Computes and caches bcrypt hashes of passwords, for snapshots in etcd's format.
//!
//! The cluster stores passwords as Argon2 hashes, but an etcd that restores a snapshot can only
//! verify bcrypt hashes. A gateway therefore computes a bcrypt hash whenever it sees a plaintext
//! password: when the password is set, and at a login. From cluster version 5 on, the cluster can
//! store that hash too, and the gateway sends it there. At lower cluster versions, the hash exists
//! only in this cache.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use synod_client::rights::{EtcdPassword, Secret};
use synod_client::{CallError, Client, Consistency};
use synod_protocol::command::AdminCommand;

use crate::authentication::password::{is_bcrypt, run_blocking};

/// The timeout of each request that a login makes to store its bcrypt hash in the cluster. It is
/// short because a login must also succeed while the cluster has no leader.
const STORE_TIMEOUT: Duration = Duration::from_secs(1);

/// Maps a user name to two hashes of the user's password: the hash that the cluster stores, and the
/// bcrypt hash that this gateway computed.
#[derive(Debug, Default)]
pub(crate) struct BcryptCache(Mutex<BTreeMap<String, (Secret, Secret)>>);

impl BcryptCache {
    /// Returns the bcrypt hash of the password that the cluster stores as `cluster_hash`, if known.
    pub(crate) fn get(&self, user: &str, cluster_hash: &Secret) -> Option<Secret> {
        if is_bcrypt(cluster_hash) {
            return Some(cluster_hash.clone());
        }
        let hashes = self.0.lock();
        hashes
            .get(user)
            .filter(|(cached, _)| cached == cluster_hash)
            .map(|(_, bcrypt_hash)| bcrypt_hash.clone())
    }

    /// Computes and stores the bcrypt hash of `password`, which the cluster stores as
    /// `cluster_hash`. Does nothing if there is no `cluster_hash`, or if it is a bcrypt hash
    /// already.
    pub(crate) async fn record(
        &self,
        admin: &Client,
        user: &str,
        cluster_hash: Option<Secret>,
        password: String,
    ) {
        if let Some(argon2_hash) = cluster_hash.filter(|hash| !is_bcrypt(hash)) {
            // The error can be ignored, because the next login tries again. If a snapshot is taken
            // before then, the users without a bcrypt hash are logged.
            let _ = self.store(&admin.with_deadline(STORE_TIMEOUT), user, argon2_hash, password).await;
        }
    }

    async fn store(
        &self,
        admin: &Client,
        user: &str,
        argon2_hash: Secret,
        password: String,
    ) -> Result<(), CallError> {
        let mut known = admin.etcd_passwords(Some(user), Consistency::Linearizable).await?;
        let stored = known.users.remove(user).and_then(|user| user.password);
        if stored.as_ref().is_some_and(is_bcrypt) {
            return Ok(());
        }

        if self.get(user, &argon2_hash).is_none()
            && let Ok(Ok(hash)) = run_blocking(|| bcrypt::hash(password, EtcdPassword::COST)).await
        {
            self.0.lock().insert(user.into(), (argon2_hash.clone(), Secret(hash)));
        }

        // If `stored` is `None`, the cluster can store a bcrypt hash and has none yet, so send it.
        // Otherwise `stored` is the Argon2 hash. That is the reply of a cluster below version 5,
        // which can't store a bcrypt hash.
        let (None, Some(hash)) = (stored, self.get(user, &argon2_hash)) else { return Ok(()) };
        admin
            .administer(&AdminCommand::KeepEtcdPasswords(vec![EtcdPassword {
                id: EtcdPassword::id_of(&argon2_hash),
                hash,
            }]))
            .await
    }
}
