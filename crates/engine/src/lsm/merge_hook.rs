//! Calls a function for each record that a merge (an LSM compaction) processes. `lsm-tree` offers
//! no such callback, so the hook poses as a compaction filter that keeps every record.
//!
//! The function can pause the merge to let a checkpoint write to the tree. That works because
//! `lsm-tree` holds no lock that a write needs while it calls a filter.

use std::io;
use std::panic::RefUnwindSafe;
use std::sync::{Arc, OnceLock};

use lsm_tree::compaction::filter::Context;
use lsm_tree::compaction::{CompactionFilter, Factory, ItemAccessor, Verdict};

/// The callback, which receives the record's size in bytes. An error aborts the merge.
type OnRecord = Box<dyn Fn(u64) -> io::Result<()> + Send + Sync>;

#[derive(Clone, Default)]
pub(super) struct MergeHook(Arc<OnceLock<OnRecord>>);

/// A panic ends the process, so the hook is never used after unwinding.
impl RefUnwindSafe for MergeHook {}

impl MergeHook {
    pub(super) fn set(&self, on_record: OnRecord) {
        assert!(self.0.set(on_record).is_ok(), "a tree has one hook");
    }
}

impl CompactionFilter for MergeHook {
    fn filter_item(&mut self, item: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        if let Some(on_record) = self.0.get() {
            on_record((item.key().len() + item.value()?.len()) as u64)?;
        }
        Ok(Verdict::Keep)
    }
}

impl Factory for MergeHook {
    fn name(&self) -> &str {
        "merge hook"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(self.clone())
    }
}
