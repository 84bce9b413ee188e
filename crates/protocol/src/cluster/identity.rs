//! What a process knows about itself at run time, beyond the cluster file: which running cluster it
//! belongs to, and the key with which it authenticates to members.
//!
//! Every connection is opened from a `Cluster`, and must be checked against this data (S13). So
//! the data is part of that value, and its clones share it. It is never compared, stored or sent.

use std::any::Any;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

use crate::member_key::{KeySource, MemberKey};

/// The run-time identity of the process that holds a `Cluster`.
#[derive(Clone, Debug, Default)]
pub struct Identity {
    /// The `Affiliation` of `synod-link`, on which this crate can't depend.
    affiliation: Option<Arc<dyn Any + Send + Sync>>,
    key: Option<Arc<KeySource>>,
}

impl PartialEq for Identity {
    fn eq(&self, _: &Identity) -> bool {
        true
    }
}

impl Eq for Identity {}

// Users' code may hold a `Cluster` or a client across `catch_unwind`.
impl UnwindSafe for Identity {}
impl RefUnwindSafe for Identity {}

impl Identity {
    /// The record of which cluster the process belongs to, if there is one of this type.
    pub fn affiliation<T: Any + Send + Sync>(&self) -> Option<Arc<T>> {
        self.affiliation.clone()?.downcast().ok()
    }

    /// Replaces that record.
    pub fn set_affiliation(&mut self, affiliation: Option<Arc<dyn Any + Send + Sync>>) {
        self.affiliation = affiliation;
    }

    /// The key with which the process authenticates to members, if it has one.
    pub fn member_key(&self) -> Option<MemberKey> {
        match self.key.as_deref()? {
            KeySource::Own(key) => Some(*key),
            KeySource::File(path) => MemberKey::read(path),
        }
    }

    /// Gives this value and its later clones a key.
    pub fn set_member_key(&mut self, source: KeySource) {
        self.key = Some(source.into());
    }
}
