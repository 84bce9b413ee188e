//! Put: sets a key, and takes the next revision.

use synod_protocol::command::{Outcome, Refusal};

use super::State;
use crate::storage::Storage;

impl<S: Storage> State<'_, S> {
    pub(super) fn put(&mut self, key: &[u8], value: &[u8]) -> Result<Outcome, Refusal> {
        self.check_no_restore()?;
        self.count_puts([(key, value)])?;
        let revision = self.progress.revision.next();
        self.set(key, value, None, revision);
        self.progress.revision = revision;
        Ok(Outcome::Put { revision })
    }
}
