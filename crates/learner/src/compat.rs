//! Old method names that are part of the public API, and so are kept for compatibility. Each method
//! forwards to its replacement. No other code in this crate uses these names.

use std::sync::Arc;

use synod_store::past::{Bookmark, Shelf};
use synod_store::{Past, Storage};

use crate::Learner;

impl<S: Storage> Learner<S> {
    /// An alias of [`Learner::keep_history_on`]. "Past" means the history.
    #[inline]
    pub fn keep_past_on(&mut self, store: Arc<dyn Shelf>, resume: Bookmark) {
        self.keep_history_on(store, resume)
    }

    /// An alias of [`Learner::history`].
    #[inline]
    pub fn past(&self) -> &Past {
        self.history()
    }
}
