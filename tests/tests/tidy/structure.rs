//! The structure inside a crate: its root composes the modules, modules don't import each other in
//! circles, and a type's methods stand in few files.
//!
//! Paths are read from the source text and followed through re-exports to the module that defines
//! the item. Tests are left out.

use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::{TokenStream, TokenTree};
use syn::{Item, Type};

use crate::files::Files;

/// A path from the crate's root, such as `["watch", "synced"]`.
pub(crate) type Path = Vec<String>;

const MAX_IMPL_FILES: usize = 3;

/// Types that have a file per command or per service, by crate.
const FILE_PER_COMMAND: &[(&str, &str)] =
    &[("store", "ApplyContext"), ("client", "Client"), ("gateway", "CallContext")];

#[derive(Default)]
struct Module {
    file: String,
    /// The names of the items that it defines.
    items: BTreeSet<String>,
    /// The name that each `use` binds (`*` for a glob), and the path as it is written.
    imports: Vec<(String, Path)>,
    /// Every path in it that begins with `crate` or `super`.
    references: Vec<Path>,
    /// The types for which it has an inherent `impl`.
    implements: BTreeSet<String>,
}

#[derive(Default)]
struct Crate(BTreeMap<Path, Module>);

/// Reads a path or a tree of paths, as in `a::{b, c::d as e}`, into its leaves and their names.
pub(crate) fn read_paths(tokens: &[TokenTree], mut path: Path, leaves: &mut Vec<(String, Path)>) {
    let is_colon = |token: &TokenTree| token.to_string() == ":";
    let mut rest = tokens;
    loop {
        match rest {
            [TokenTree::Ident(name), a, b, after @ ..] if is_colon(a) && is_colon(b) => {
                path.push(name.to_string());
                rest = after;
            }
            [TokenTree::Group(group), ..] => {
                let inner: Vec<TokenTree> = group.stream().into_iter().collect();
                for branch in inner.split(|token| token.to_string() == ",").filter(|b| !b.is_empty()) {
                    read_paths(branch, path.clone(), leaves);
                }
                return;
            }
            [last, after @ ..] => {
                let last = last.to_string();
                path.extend((last != "self" && last != "<").then_some(last));
                let name = match after {
                    [word, alias, ..] if word.to_string() == "as" => alias.to_string(),
                    _ => path.last().cloned().unwrap_or_default(),
                };
                return leaves.push((name, path));
            }
            [] => return,
        }
    }
}

fn read_references(stream: TokenStream, references: &mut Vec<Path>) {
    let tokens: Vec<TokenTree> = stream.into_iter().collect();
    let is_colon = |at: usize| matches!(tokens.get(at), Some(TokenTree::Punct(p)) if p.as_char() == ':');
    let begins_path = |at: usize| is_colon(at + 1) && (at < 2 || !(is_colon(at - 1) && is_colon(at - 2)));
    for (at, token) in tokens.iter().enumerate() {
        match token {
            TokenTree::Group(group) => read_references(group.stream(), references),
            TokenTree::Ident(name) if (name == "crate" || name == "super") && begins_path(at) => {
                let mut leaves = Vec::new();
                read_paths(&tokens[at..], Path::new(), &mut leaves);
                references.extend(leaves.into_iter().map(|(_, path)| path));
            }
            _ => {}
        }
    }
}

impl Module {
    fn read(&mut self, file: &str, text: &str) {
        use quote::ToTokens;

        if self.file.is_empty() {
            self.file = file.into();
        }
        let is_root = file.ends_with("/lib.rs") || file.ends_with("/main.rs");
        for item in syn::parse_file(text).unwrap_or_else(|error| panic!("{file}: {error}")).items {
            let name = match &item {
                // An inline module is a test, or has paths relative to itself.
                Item::Mod(_) => continue,
                Item::Use(import) => {
                    let tokens: Vec<TokenTree> = import.tree.to_token_stream().into_iter().collect();
                    read_paths(&tokens, Path::new(), &mut self.imports);
                    None
                }
                Item::Impl(block) => {
                    if let (None, Type::Path(own)) = (&block.trait_, &*block.self_ty) {
                        self.implements.extend(own.path.segments.last().map(|last| last.ident.to_string()));
                    }
                    None
                }
                Item::Const(item) => Some(&item.ident),
                Item::Enum(item) => Some(&item.ident),
                Item::Fn(item) => Some(&item.sig.ident),
                Item::Static(item) => Some(&item.ident),
                Item::Struct(item) => Some(&item.ident),
                Item::Trait(item) => Some(&item.ident),
                Item::Type(item) => Some(&item.ident),
                _ => None,
            };
            self.items.extend(name.map(ToString::to_string));
            let tokens = item.to_token_stream();
            if !is_root && !tokens.to_string().contains("# [cfg (test)]") {
                read_references(tokens, &mut self.references);
            }
        }
    }
}

impl Crate {
    /// The module that defines what `path` names when it is written in the module `from`. `None`
    /// for an item of another crate, or one that a macro defines.
    fn resolve(&self, from: &[String], path: &[String], depth: usize) -> Option<Path> {
        let Some((first, rest)) = path.split_first() else { return Some(from.to_vec()) };
        let child = [from, std::slice::from_ref(first)].concat();
        let module = self.0.get(from).filter(|_| depth < 8)?;
        match first.as_str() {
            "crate" => self.resolve(&[], rest, depth),
            "super" => self.resolve(from.split_last()?.1, rest, depth),
            "self" => self.resolve(from, rest, depth),
            "*" => Some(from.to_vec()),
            _ if self.0.contains_key(&child) => self.resolve(&child, rest, depth),
            _ if module.items.contains(first) => Some(from.to_vec()),
            _ => module.imports.iter().find_map(|(name, origin)| {
                let path = match name.as_str() {
                    "*" => [&origin[..origin.len() - 1], path].concat(),
                    name if name == first => [origin, rest].concat(),
                    _ => return None,
                };
                self.resolve(from, &path, depth + 1)
            }),
        }
    }

    fn complaints(&self, name: &str) -> BTreeSet<String> {
        let mut complaints = BTreeSet::new();
        // From a module to a sibling, with one place that shows it. Submodules count as their
        // parent.
        let mut edges = BTreeMap::<(Path, Path), String>::new();
        let mut impl_files = BTreeMap::<(Option<Path>, &String), Vec<&str>>::new();
        for (from, module) in &self.0 {
            for reference in &module.references {
                let Some(to) = self.resolve(from, reference, 0) else { continue };
                let evidence = format!("{} uses {}", module.file, reference.join("::"));
                let shared = from.iter().zip(&to).take_while(|(a, b)| a == b).count();
                if to.is_empty() {
                    complaints.insert(format!("{evidence}, which the crate's root defines"));
                } else if shared < from.len().min(to.len()) {
                    edges.entry((from[..=shared].to_vec(), to[..=shared].to_vec())).or_insert(evidence);
                }
            }
            for own in &module.implements {
                let defining_module = self.resolve(from, std::slice::from_ref(own), 0);
                impl_files.entry((defining_module, own)).or_default().push(&module.file);
            }
        }
        for ((from, to), evidence) in &edges {
            if reaches(&edges, to, from) {
                complaints.insert(format!(
                    "{evidence}, and {} leads back to {}",
                    to.join("::"),
                    from.join("::")
                ));
            }
        }
        for ((_, own), files) in impl_files {
            if files.len() > MAX_IMPL_FILES && !FILE_PER_COMMAND.contains(&(name, own)) {
                complaints
                    .insert(format!("{own} has methods in {}: cut it into components", files.join(", ")));
            }
        }
        complaints
    }
}

fn reaches(edges: &BTreeMap<(Path, Path), String>, start: &Path, goal: &Path) -> bool {
    let (mut seen, mut pending) = (BTreeSet::new(), vec![start]);
    while let Some(module) = pending.pop() {
        let next = edges.keys().filter(|(from, _)| from == module).map(|(_, to)| to);
        pending.extend(next.filter(|to| seen.insert(*to)));
    }
    seen.contains(goal)
}

pub(crate) fn modules_are_layered(files: &Files) -> Vec<String> {
    let mut crates = BTreeMap::<&str, Crate>::new();
    for (file, text) in files {
        let inside = file.strip_prefix("crates/").and_then(|path| path.strip_suffix(".rs"));
        let Some((name, path)) = inside.and_then(|path| path.split_once("/src/")) else { continue };
        let parts = path.split('/').filter(|part| *part != "mod");
        let path: Path =
            if ["lib", "main"].contains(&path) { Path::new() } else { parts.map(Into::into).collect() };
        if !path.iter().any(|part| ["tests", "bin"].contains(&part.as_str())) {
            crates.entry(name).or_default().0.entry(path).or_default().read(file, text);
        }
    }
    crates.iter().flat_map(|(name, modules)| modules.complaints(name)).collect()
}
