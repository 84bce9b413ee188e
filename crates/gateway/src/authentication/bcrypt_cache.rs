//! A cache of bcrypt hashes, for the users in etcd's snapshot file.
//!
//! The cluster stores passwords as Argon2 hashes, and etcd reads only bcrypt. So a gateway computes
//! a bcrypt hash when a password is set or presented there. From cluster version 5 on it stores
//! that in the cluster, and before that only here.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::authentication::password::{is_bcrypt, run_blocking};
use synod_client::rights::{EtcdPassword, Secret};
use synod_client::{CallError, Client, Consistency};
use synod_protocol::command::AdminCommand;

/// How long a login waits for its hash to be stored. It must work without a leader.
const STORE_TIMEOUT: Duration = Duration::from_secs(1);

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

    /// Keeps the bcrypt hash of `password`, whose hash in the cluster is `cluster_hash`.
    pub(crate) async fn record(
        &self,
        admin: &Client,
        user: &str,
        cluster_hash: Option<Secret>,
        password: String,
    ) {
        if let Some(first) = cluster_hash.filter(|hash| !is_bcrypt(hash)) {
            // After a failure the next login tries again, and a snapshot logs what it lacks.
            let _ = self.store(&admin.with_deadline(STORE_TIMEOUT), user, first, password).await;
        }
    }

    async fn store(
        &self,
        admin: &Client,
        user: &str,
        first: Secret,
        password: String,
    ) -> Result<(), CallError> {
        let mut known = admin.etcd_passwords(Some(user), Consistency::Linearizable).await?;
        let stored = known.users.remove(user).and_then(|user| user.password);
        if stored.as_ref().is_some_and(is_bcrypt) {
            return Ok(());
        }

        if self.get(user, &first).is_none()
            && let Ok(Ok(hash)) = run_blocking(|| bcrypt::hash(password, EtcdPassword::COST)).await
        {
            self.0
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .insert(user.into(), (first.clone(), Secret(hash)));
        }

        // An older cluster has replied with the first hash, and can store no second one.
        let (None, Some(hash)) = (stored, self.get(user, &first)) else { return Ok(()) };
        admin
            .administer(&AdminCommand::KeepEtcdPasswords(vec![EtcdPassword {
                id: EtcdPassword::id_of(&first),
                hash,
            }]))
            .await
    }
}
