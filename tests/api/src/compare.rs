//! Pairs each released item with the item that its path leads to today, and compares the two.
//!
//! A type that no path leads to is public all the same if a signature shows it. Such a type is
//! paired with the type at the same place in today's signature.
//!
//! What is `#[doc(hidden)]` isn't offered, and counts as absent from both trees. So an item that is
//! hidden from its birth may change, and a released one can't be hidden.

use std::collections::{BTreeMap, HashSet, VecDeque};

use rustdoc_types::ItemEnum;

use crate::members::{describe, has_constructor, is_exhaustive};
use crate::render::{Names, Signature};
use crate::tree::{Exports, Reference, Tree};

const GONE: &str = "is gone, or has become #[doc(hidden)]";

#[derive(Default)]
pub(crate) struct Report {
    /// What is wrong with each item.
    pub(crate) complaints: BTreeMap<String, String>,
    /// How many released signatures were compared.
    pub(crate) signatures: usize,
}

struct Comparison<'a> {
    released: &'a Tree,
    current: &'a Tree,
    released_names: Names,
    current_names: Names,
    /// Pairs of a released and a current item that wait to be compared, with their name.
    pending: VecDeque<(String, Reference, Reference)>,
    report: Report,
}

pub(crate) fn compare(released: &Tree, current: &Tree) -> Report {
    let mut comparison = Comparison {
        released,
        current,
        released_names: Names::new(),
        current_names: Names::new(),
        pending: VecDeque::new(),
        report: Report::default(),
    };
    let exports = offered(current);
    comparison.pair_paths(&exports);
    let mut compared = HashSet::new();
    while let Some((name, old, new)) = comparison.pending.pop_front() {
        let after = describe(current, &comparison.current_names, new, &name);
        for (member, before) in describe(released, &comparison.released_names, old, &name) {
            comparison.compare_member(&member, &before, after.get(&member));
            compared.insert(member);
        }
    }
    comparison.check_new_items(&exports);
    Report { signatures: compared.len(), ..comparison.report }
}

fn offered(tree: &Tree) -> Exports {
    tree.exports().into_iter().filter(|(_, export)| !export.is_hidden).collect()
}

impl Comparison<'_> {
    fn complain(&mut self, item: &str, complaint: String) {
        self.report.complaints.entry(item.into()).or_insert(complaint);
    }

    fn pair(&mut self, name: String, old: Reference, new: Reference) {
        self.released_names.insert(old, name.clone());
        self.current_names.entry(new).or_insert_with(|| name.clone());
        self.pending.push_back((name, old, new));
    }

    fn pair_paths(&mut self, exports: &Exports) {
        let mut released = Vec::from_iter(offered(self.released));
        // An item is named by its shortest path in the library that defines it.
        released.sort_by_cached_key(|((path, _), export)| {
            let definition = self.released.definition_path(export.item);
            (path.split("::").next() != definition.split("::").next(), path.len())
        });
        for (key, old) in released {
            let path = &key.0;
            let Some(new) = exports.get(&key) else {
                self.complain(path, GONE.into());
                continue;
            };
            if new.is_alias && !old.is_alias && has_constructor(self.released, old.item) {
                self.complain(path, "is an alias, which has no constructor: re-export it with `use`".into());
            }
            let Some(name) = self.released_names.get(&old.item) else {
                self.pair(path.clone(), old.item, new.item);
                continue;
            };
            if self.current_names.get(&new.item) == Some(name) {
                continue;
            }
            match self.released.item(old.item).map(|item| &item.inner) {
                Some(ItemEnum::Struct(_) | ItemEnum::Enum(_) | ItemEnum::Trait(_)) => {
                    self.complain(path, format!("was the same as {name}"));
                }
                // Two paths of one function or module may part, if each keeps its signature.
                _ => self.pair(path.clone(), old.item, new.item),
            }
        }
    }

    fn compare_member(&mut self, member: &str, before: &Signature, after: Option<&Signature>) {
        let Some(after) = after else { return self.complain(member, GONE.into()) };
        let added: Vec<_> = after.demands.difference(&before.demands).map(String::as_str).collect();
        if before.text != after.text {
            self.complain(member, format!("has changed\n    was: {}\n    is:  {}", before.text, after.text));
        } else if !added.is_empty() {
            self.complain(member, format!("demands more: {}", added.join(", ")));
        } else {
            for (old, new) in before.unnamed.iter().zip(&after.unnamed) {
                match self.released_names.get(old) {
                    None => self.pair(self.released.definition_path(*old), *old, *new),
                    Some(name) if self.current_names.get(new) == Some(name) => {}
                    Some(name) => self.complain(member, format!("has another type in place of {name}")),
                }
            }
        }
    }

    /// Whether a released item has moved into the module at `path`, which may then be public.
    fn has_released_item(&self, exports: &Exports, path: &str) -> bool {
        let prefix = format!("{path}::");
        let mut inside = exports.iter().filter(|((path, _), _)| path.starts_with(&prefix));
        inside.any(|(_, export)| self.current_names.contains_key(&export.item))
    }

    fn check_new_items(&mut self, exports: &Exports) {
        for ((path, _), export) in exports {
            let item =
                self.current.item(export.item).filter(|_| !self.current_names.contains_key(&export.item));
            let complaint = match item.map(|item| &item.inner) {
                Some(ItemEnum::Module(module))
                    if !module.is_crate && !self.has_released_item(exports, path) =>
                {
                    "is a new public module: make it private, and re-export what programs need"
                }
                Some(ItemEnum::Struct(_) | ItemEnum::Enum(_)) if is_exhaustive(self.current, export.item) => {
                    "is a new type that could never grow: mark it #[non_exhaustive], or give it a private field"
                }
                _ => continue,
            };
            self.complain(&self.current.definition_path(export.item), complaint.into());
        }
    }
}
