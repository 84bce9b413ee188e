//! The names of removed users (A7: a credential that has become invalid stays invalid).
//!
//! A user's certificate contains only a name, and is issued without the cluster's knowledge. So the
//! cluster can't tell a removed user's certificate from that of a later user with the same name. It
//! refuses both, until an operator allows the name again.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

/// The maximum length of a DNS name, which is where a certificate has its user's name.
const MAX_NAME_BYTES: usize = 253;

/// The names under which an [`Actor::User`](super::Actor::User) has no permissions, because a user
/// with that name was removed. A new user with such a name can still log in with a password, or
/// with the common name of an etcd client certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RetiredNames {
    names: BTreeSet<Arc<str>>,
    /// The same names, oldest first.
    by_age: VecDeque<Arc<str>>,
}

impl RetiredNames {
    /// The maximum number of names (I14: memory stays bounded). Removing a user must never fail, so
    /// the oldest name is dropped to make room.
    pub const MAX: usize = 10_000;

    /// Whether the name is retired.
    #[inline]
    pub fn contains(&self, name: &str) -> bool {
        self.names.contains(name)
    }

    /// Whether no name is retired.
    pub fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// The names, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.by_age.iter().map(|name| &**name)
    }

    pub(super) fn remove(&mut self, name: &str) {
        if self.names.remove(name) {
            self.by_age.retain(|other| &**other != name);
        }
    }
}

impl Extend<String> for RetiredNames {
    /// Retires these names, except those that no certificate can have.
    fn extend<I: IntoIterator<Item = String>>(&mut self, names: I) {
        for name in names.into_iter().filter(|name| fits_certificate(name)) {
            self.remove(&name);
            let name = Arc::<str>::from(name);
            self.names.insert(Arc::clone(&name));
            self.by_age.push_back(name);

            if self.by_age.len() > RetiredNames::MAX
                && let Some(oldest) = self.by_age.pop_front()
            {
                self.names.remove(&oldest);
            }
        }
    }
}

/// Whether a certificate can name this user. Its DNS name is converted to lower case.
fn fits_certificate(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-_.*".contains(&byte);
    (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_allowed)
}

#[test]
fn i14_the_name_that_was_retired_longest_ago_is_dropped_first() {
    let mut retired = RetiredNames::default();
    retired.extend((0..RetiredNames::MAX).map(|number| format!("u{number}")));
    retired.extend(["u0", "Only For Passwords", "new"].map(String::from));

    assert_eq!(retired.iter().count(), RetiredNames::MAX);
    assert_eq!(["u0", "u1", "u2", "new"].map(|name| retired.contains(name)), [true, false, true, true]);
}
