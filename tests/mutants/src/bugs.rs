//! The planted bugs: reads `bugs.toml`, and finds their places in the source code. The head of that
//! file explains its fields.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;

use crate::switch::Switch;

const FILE: &str = "tests/mutants/bugs.toml";

/// All bugs, by name.
pub(crate) type Bugs = BTreeMap<String, Bug>;

#[derive(Debug, Deserialize)]
pub(crate) struct Bug {
    pub(crate) what: String,
    #[serde(default)]
    pub(crate) slow: bool,
    #[serde(flatten)]
    edit: Edit,
    #[serde(default)]
    also: Vec<Edit>,
    pub(crate) caught: Vec<Catcher>,
}

#[derive(Debug, Deserialize)]
struct Edit {
    #[serde(rename = "in")]
    file: PathBuf,
    #[serde(default)]
    after: String,
    find: String,
    put: String,
}

/// A test that must notice a bug.
#[derive(Debug, Deserialize)]
#[serde(untagged, deny_unknown_fields)]
pub(crate) enum Catcher {
    Test { test: String, says: String },
    Model { world: String },
    Simulator { seeds: u64, first: Option<u64> },
}

impl Bug {
    /// The seed with which the simulator begins, if it is among the catchers.
    pub(crate) fn first_seed(&self) -> Option<u64> {
        self.caught.iter().find_map(|catcher| match catcher {
            Catcher::Simulator { first, .. } => Some(first.unwrap_or(1)),
            Catcher::Test { .. } | Catcher::Model { .. } => None,
        })
    }
}

/// Notes in the file with which seed the simulator begins for each of these bugs.
pub(crate) fn write_hints(project: &Path, seeds: &BTreeMap<String, u64>) -> Result<()> {
    let path = project.join(FILE);
    fs::write(&path, with_hints(&fs::read_to_string(&path)?, seeds)).context(FILE)
}

fn with_hints(text: &str, seeds: &BTreeMap<String, u64>) -> String {
    let mut seed = None;
    let lines = text.split_inclusive('\n').map(|line| {
        if let Some(name) = line.strip_prefix('[') {
            seed = name.split(']').next().and_then(|name| seeds.get(name));
        }
        let hinted = || {
            let (before, rest) = line.split_once("{ seeds = ")?;
            let (max, after) = (rest.split([',', ' ']).next()?, rest.split_once('}')?.1);
            let first = if *seed? == 1 { String::new() } else { format!(", first = {}", seed?) };
            Some(format!("{before}{{ seeds = {max}{first} }}{after}"))
        };
        hinted().unwrap_or_else(|| line.into())
    });
    lines.collect()
}

pub(crate) fn read(project: &Path) -> Result<Bugs> {
    let text = fs::read_to_string(project.join(FILE));
    let text = text.with_context(|| format!("can't read {FILE}: name Synod's source code with --project"))?;
    toml::from_str(&text).context(FILE)
}

/// The places of all bugs. The error names each bug whose place has changed.
pub(crate) fn switches(project: &Path, bugs: &Bugs) -> Result<Vec<Switch>> {
    let (mut switches, mut lost) = (Vec::new(), Vec::new());
    for (name, bug) in bugs {
        for Edit { file, after, find, put } in [&bug.edit].into_iter().chain(&bug.also) {
            let path = Path::new("crates").join(file);
            let source = fs::read_to_string(project.join(&path)).map_err(anyhow::Error::from);
            match source.and_then(|source| locate(&source, after, find)) {
                Ok(at) => switches.push(Switch { name: name.clone(), path, at, put: put.clone() }),
                Err(error) => lost.push(format!("{name}: {}: {error}", path.display())),
            }
        }
    }
    ensure!(lost.is_empty(), "the code has changed; tell {FILE} where these bugs go:\n{}", lost.join("\n"));
    Ok(switches)
}

/// The one place where `find` follows `after`, whatever the white space.
fn locate(source: &str, after: &str, find: &str) -> Result<Range<usize>> {
    let dense = |text: &str| -> (Vec<usize>, Vec<u8>) {
        text.bytes().enumerate().filter(|(_, byte)| !byte.is_ascii_whitespace()).unzip()
    };
    let ((offsets, text), (_, before), (_, own)) = (dense(source), dense(after), dense(find));
    ensure!(!own.is_empty(), "`find` is empty");
    let wanted = [&before[..], &own[..]].concat();
    let found: Vec<usize> = (0..text.len()).filter(|at| text[*at..].starts_with(&wanted)).collect();
    let [at] = found[..] else { bail!("`{after}{find}` stands there {} times", found.len()) };
    Ok(offsets[at + before.len()]..offsets[at + wanted.len() - 1] + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_are_added_and_removed_and_the_rest_stays() {
        let text = |a: &str, b: &str| {
            format!(
                "[a]\ncaught = [{{ seeds = 9{a} }}, {{}}]\n[b]\n{{ seeds = 8{b} }},\n[c]\n{{ seeds = 7 }}"
            )
        };
        let seeds = [("a".into(), 5), ("b".into(), 1)].into();
        assert_eq!(with_hints(&text("", ", first = 3"), &seeds), text(", first = 5", ""));
    }

    #[test]
    fn a_place_is_found_only_if_there_is_no_other() {
        let source = "f(a < b); g(a\n    < b)";
        assert_eq!(&source[locate(source, "g (", "a<b").unwrap()], "a\n    < b");
        for find in ["a < b", "a > b", " "] {
            assert!(locate(source, "", find).is_err(), "{find}");
        }
    }

    #[test]
    fn every_bug_has_its_place_and_a_catcher() -> Result<()> {
        let own = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let project = std::env::var_os(crate::workshop::ORIGINAL).map_or(own, PathBuf::from);
        let bugs = read(&project)?;
        switches(&project, &bugs)?;
        let free: Vec<_> = bugs.keys().filter(|name| bugs[*name].caught.is_empty()).collect();
        assert_eq!(free, ["next-release"]);
        Ok(())
    }
}
