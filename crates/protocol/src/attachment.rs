//! What a process attaches to a [`Cluster`](crate::Cluster), so that all its clones share it.
//!
//! Released functions take only a `Cluster`, and yet must know which cluster their caller means
//! (S13). That struct is frozen, and only its `quorums` have a private part, so the attachment lies
//! there. It is never compared, hashed, stored or sent.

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
