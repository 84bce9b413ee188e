//! An additional bcrypt hash of a user's password. Snapshots in etcd's format need it, because etcd
//! can verify only bcrypt hashes.

use serde::{Deserialize, Serialize};

use super::Secret;
use crate::codec::hash_of;

/// The bcrypt hash that accompanies one of Synod's stored password hashes.
///
/// This record doesn't name a user. Instead, `id` identifies Synod's own salted hash of the same
/// password. So the record becomes obsolete when the password changes, and can never bring back an
/// old password. Synod doesn't use it for authentication or tokens.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct EtcdPassword {
    /// The [id](EtcdPassword::id_of) of Synod's own hash of the same password.
    pub id: u64,
    /// The bcrypt hash.
    pub hash: Secret,
}

impl EtcdPassword {
    /// The length of each bcrypt hash.
    pub const BYTES: usize = 60;
    /// The bcrypt cost that etcd uses for its own hashes.
    pub const COST: u32 = 10;

    /// The id of a stored password hash.
    pub fn id_of(stored: &Secret) -> u64 {
        hash_of(stored) as u64
    }
}
