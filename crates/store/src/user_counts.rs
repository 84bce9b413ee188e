//! Counts each user's sessions or leases, to enforce the per-user quotas (A8: no user can take all
//! sessions or leases).

use std::sync::Arc;

use imbl::OrdMap;

/// A count for each user whose count is not zero. The empty name is used for clients without a user
/// name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct UserCounts(OrdMap<Arc<str>, u64>);

impl UserCounts {
    pub(crate) fn get(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }

    /// Adds one to a user's count. Returns a shared copy of the name.
    pub(crate) fn increment(&mut self, name: &str) -> Arc<str> {
        let (name, count) = self.0.remove_with_key(name).unwrap_or_else(|| (name.into(), 0));
        self.0.insert(Arc::clone(&name), count + 1);
        name
    }

    pub(crate) fn decrement(&mut self, name: &str) {
        if let Some((name, count @ 2..)) = self.0.remove_with_key(name) {
            self.0.insert(name, count - 1);
        }
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(|name| &**name)
    }
}
