//! How many places of a table each user has.

use std::sync::Arc;

use imbl::OrdMap;

/// A number for each name that has any. The empty name stands for those without one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Places(OrdMap<Arc<str>, u64>);

impl Places {
    pub(crate) fn of(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }

    /// Returns the name that all its places share.
    pub(crate) fn take(&mut self, name: &str) -> Arc<str> {
        let (name, places) = self.0.remove_with_key(name).unwrap_or_else(|| (name.into(), 0));
        self.0.insert(Arc::clone(&name), places + 1);
        name
    }

    pub(crate) fn leave(&mut self, name: &str) {
        if let Some((name, places @ 2..)) = self.0.remove_with_key(name) {
            self.0.insert(name, places - 1);
        }
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(|name| &**name)
    }
}
