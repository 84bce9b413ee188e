//! How many places of a table each user has.

use imbl::OrdMap;
use synod_protocol::budget::Who;

/// A number for each user that has any, and for those who haven't logged in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Places(OrdMap<Option<Who>, u64>);

impl Places {
    /// How many places `who` has.
    pub fn of(&self, who: Option<Who>) -> u64 {
        self.0.get(&who).copied().unwrap_or(0)
    }

    /// `who` takes a place.
    pub fn take(&mut self, who: Option<Who>) {
        self.0.insert(who, self.of(who) + 1);
    }

    /// `who` gives a place back.
    pub fn leave(&mut self, who: Option<Who>) {
        match self.of(who) {
            0 | 1 => self.0.remove(&who),
            places => self.0.insert(who, places - 1),
        };
    }
}
