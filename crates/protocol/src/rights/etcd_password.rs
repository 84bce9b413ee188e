//! A password's second hash, for snapshots that a real etcd restores: it reads only bcrypt.

use serde::{Deserialize, Serialize};

use super::Secret;
use crate::codec::hash_of;

/// The bcrypt hash beside a stored one. It belongs to that salted hash and not to a user, so it
/// ends with a change of password, and can't undo one. Logins and tokens never use it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct EtcdPassword {
    /// The [id](EtcdPassword::id_of) of the stored hash.
    pub id: u64,
    /// The bcrypt hash.
    pub hash: Secret,
}

impl EtcdPassword {
    /// The length of each bcrypt hash.
    pub const BYTES: usize = 60;
    /// The cost that etcd gives its own hashes.
    pub const COST: u32 = 10;

    /// What identifies a stored hash.
    pub fn id_of(stored: &Secret) -> u64 {
        hash_of(stored) as u64
    }
}
