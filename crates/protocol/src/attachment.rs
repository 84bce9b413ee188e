//! Process-local data that is attached to a [`Cluster`](crate::Cluster), and shared by all its
//! clones: the cluster that the process belongs to, and the source of its member key.
//!
//! A request may be answered only by the cluster that its client intends (S13), but functions of
//! the released API take only a `Cluster`. That struct can't gain fields, and only its `quorums`
//! field has private contents, so the attachment is stored there. The attachment is never compared,
//! hashed, stored on disk or sent.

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
