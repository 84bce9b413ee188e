//! Process-local data that is attached to a [`Cluster`](crate::Cluster) (a parsed cluster file),
//! and shared by all its clones. The data says which running cluster the process belongs to, and
//! where to find the key with which it authenticates to members.
//!
//! Code that opens connections needs this data, to check which cluster has answered (safety rule
//! S13, which limits when a process may change clusters). But the public functions take only a
//! `Cluster`, and new fields in that struct would break its users. So the attachment is stored
//! inside the `quorums` field, the only field with private contents. The attachment is never
//! compared, hashed, stored on disk or sent.

use std::any::Any;
use std::hash::{Hash, Hasher};
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

use crate::member_key::KeySource;

#[derive(Clone, Debug, Default)]
pub(crate) struct Attachment {
    pub(crate) affiliation: Option<Arc<dyn Any + Send + Sync>>,
    pub(crate) key: Option<Arc<KeySource>>,
}

impl PartialEq for Attachment {
    fn eq(&self, _: &Attachment) -> bool {
        true
    }
}

impl Eq for Attachment {}

impl Hash for Attachment {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl UnwindSafe for Attachment {}
impl RefUnwindSafe for Attachment {}
