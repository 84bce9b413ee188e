//! No code but a crate's `compat.rs` uses the released names that stand there.
//!
//! Paths are read from the source text, and followed through the file's imports. The text doesn't
//! show the type before a `.`, so such a call counts only if no other method of ours has its name.

use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::{TokenStream, TokenTree};
use quote::ToTokens;
use syn::visit::Visit;
use syn::{ImplItem, Item, Type, Visibility};

use crate::files::Files;
use crate::structure::{Path, read_paths};

/// What one file names. Paths are as they are written.
#[derive(Default)]
struct Names {
    /// The name that each `use` binds (`*` for a glob), and its path.
    imports: Vec<(String, Path)>,
    paths: BTreeSet<Path>,
    /// The names in `.name(`.
    calls: BTreeSet<String>,
    /// The names in `fn name`.
    functions: BTreeSet<String>,
}

impl Names {
    fn of(file: &syn::File, tokens: TokenStream) -> Names {
        let mut names = Names::default();
        names.visit_file(file);
        names.read_tokens(tokens);
        names
    }

    /// Tokens show what stands in macros too.
    fn read_tokens(&mut self, stream: TokenStream) {
        let tokens: Vec<TokenTree> = stream.into_iter().collect();
        let is = |at: usize, mark| matches!(tokens.get(at), Some(TokenTree::Punct(p)) if p.as_char() == mark);
        let is_separator = |at: usize| is(at, ':') && is(at + 1, ':');
        for (at, token) in tokens.iter().enumerate() {
            match token {
                TokenTree::Group(group) => self.read_tokens(group.stream()),
                TokenTree::Ident(name) if at > 0 && is(at - 1, '.') && !(at > 1 && is(at - 2, '.')) => {
                    if matches!(tokens.get(at + 1), Some(TokenTree::Group(group)) if group.delimiter() == proc_macro2::Delimiter::Parenthesis)
                    {
                        self.calls.insert(name.to_string());
                    }
                }
                TokenTree::Ident(name) if name == "fn" => {
                    self.functions.extend(tokens.get(at + 1).map(ToString::to_string));
                }
                TokenTree::Ident(_) if is_separator(at + 1) && !(at > 1 && is_separator(at - 2)) => {
                    let mut leaves = Vec::new();
                    read_paths(&tokens[at..], Path::new(), &mut leaves);
                    self.paths.extend(leaves.into_iter().map(|(_, path)| path));
                }
                _ => {}
            }
        }
    }

    /// The paths, beginning with a crate's folder, for which `path` may stand in `module`.
    fn resolve(&self, module: &[String], path: &[String], may_import: bool) -> Vec<Path> {
        let Some((first, rest)) = path.split_first() else { return Vec::new() };
        let through = |origin: &[String], rest| self.resolve(module, &[origin, rest].concat(), false);
        let imports = || self.imports.iter().filter(|_| may_import);
        match first.as_str() {
            "crate" => vec![[&module[..1], rest].concat()],
            "super" => vec![[&module[..module.len().max(2) - 1], rest].concat()],
            _ if first == "synod" || first.starts_with("synod_") => {
                vec![[&[first.trim_start_matches("synod_").replace('_', "-")], rest].concat()]
            }
            _ => match imports().find(|(name, _)| name == first) {
                // The import itself is among the paths.
                Some(_) if rest.is_empty() => Vec::new(),
                Some((_, origin)) => through(origin, rest),
                None => imports()
                    .filter(|(name, _)| name == "*")
                    .flat_map(|(_, origin)| through(&origin[..origin.len() - 1], path))
                    .chain([[module, path].concat()])
                    .collect(),
            },
        }
    }
}

impl Visit<'_> for Names {
    fn visit_item_use(&mut self, import: &syn::ItemUse) {
        read_paths(&Vec::from_iter(import.tree.to_token_stream()), Path::new(), &mut self.imports);
    }

    fn visit_path(&mut self, path: &syn::Path) {
        // A lone name in lower case is most often a variable.
        if let Some(name) = path.get_ident().map(ToString::to_string)
            && name.starts_with(char::is_uppercase)
        {
            self.paths.insert(vec![name]);
        }
        syn::visit::visit_path(self, path);
    }
}

/// The paths that a file names or imports, as they are written.
pub(crate) fn paths_in(text: &str) -> BTreeSet<Path> {
    let mut names = Names::default();
    names.read_tokens(text.parse().unwrap());
    names.paths
}

/// The module of a file, beginning with its crate's folder. A test outside `src` is its own crate.
fn module_of(file: &str) -> Path {
    let inside = file.strip_prefix("crates/").and_then(|path| path.strip_suffix(".rs")?.split_once("/src/"));
    let Some((name, path)) = inside.filter(|(_, path)| *path != "main") else { return vec![file.into()] };
    [name].into_iter().chain(path.split('/').filter(|part| *part != "lib")).map(String::from).collect()
}

/// The public names that these items bind.
fn public_names(items: &[Item]) -> Vec<String> {
    let mut names = Vec::new();
    for item in items {
        let (visibility, name) = match item {
            Item::Use(import) if matches!(import.vis, Visibility::Public(_)) => {
                let mut leaves = Vec::new();
                read_paths(&Vec::from_iter(import.tree.to_token_stream()), Path::new(), &mut leaves);
                names.extend(leaves.into_iter().map(|(name, _)| name));
                continue;
            }
            Item::Const(item) => (&item.vis, &item.ident),
            Item::Enum(item) => (&item.vis, &item.ident),
            Item::Fn(item) => (&item.vis, &item.sig.ident),
            Item::Mod(item) => (&item.vis, &item.ident),
            Item::Static(item) => (&item.vis, &item.ident),
            Item::Struct(item) => (&item.vis, &item.ident),
            Item::Trait(item) => (&item.vis, &item.ident),
            Item::Type(item) => (&item.vis, &item.ident),
            _ => continue,
        };
        names.extend(matches!(visibility, Visibility::Public(_)).then(|| name.to_string()));
    }
    names
}

/// The public methods and constants of these items' inherent impls, each after its type's name.
fn members(items: &[Item]) -> Vec<[String; 2]> {
    let mut members = Vec::new();
    for item in items {
        let Item::Impl(block @ syn::ItemImpl { trait_: None, .. }) = item else { continue };
        let Type::Path(own) = &*block.self_ty else { continue };
        let own = &own.path.segments.last().unwrap().ident;
        members.extend(block.items.iter().filter_map(|item| match item {
            ImplItem::Fn(item) => Some([own.to_string(), item.sig.ident.to_string()]),
            ImplItem::Const(item) => Some([own.to_string(), item.ident.to_string()]),
            _ => None,
        }));
    }
    members
}

pub(crate) fn released_names_are_unused(files: &Files) -> Vec<String> {
    // The items of each module that holds released names, and what all other files name.
    let mut compat = BTreeMap::<Path, Vec<Item>>::new();
    let mut others = Vec::new();
    for (file, text) in crate::rust_files(files) {
        let tokens: TokenStream = text.parse().unwrap_or_else(|error| panic!("{file}: {error}"));
        let syntax: syn::File = syn::parse2(tokens.clone()).unwrap_or_else(|error| panic!("{file}: {error}"));
        let module = module_of(file);
        if module.get(1).is_none_or(|name| name != "compat") {
            others.push((file, module, Names::of(&syntax, tokens)));
            continue;
        }
        for item in &syntax.items {
            if let Item::Mod(syn::ItemMod { ident, content: Some((_, items)), .. }) = item {
                compat.insert([&module[..], &[ident.to_string()]].concat(), items.clone());
            }
        }
        compat.insert(module, syntax.items);
    }

    // A released name is reached through a module that has `pub use compat::…::*`.
    let mut released = BTreeSet::new();
    for (_, module, names) in &others {
        for (_, glob) in names.imports.iter().filter(|(name, _)| name == "*") {
            for origin in names.resolve(module, &glob[..glob.len() - 1], false) {
                let public = compat.get(&origin).into_iter().flat_map(|items| public_names(items));
                released.extend(public.map(|name| [&module[..], &[name]].concat()));
            }
        }
    }
    // It is also reached wherever that module is imported, as in `synod_client::txn`.
    let mut imported = Vec::new();
    for (_, module, names) in &others {
        for (name, path) in names.imports.iter().filter(|(name, _)| name != "*") {
            for origin in names.resolve(module, path, false) {
                let inside =
                    released.range(origin.clone()..).map_while(|it: &Path| it.strip_prefix(&origin[..]));
                let own = [&module[..], std::slice::from_ref(name)].concat();
                imported.extend(inside.filter(|rest| !rest.is_empty()).map(|rest| [&own, rest].concat()));
            }
        }
    }
    released.extend(imported);
    let members: Vec<_> = compat.values().flat_map(|items| members(items)).collect();
    let functions: BTreeSet<_> = others.iter().flat_map(|(.., names)| &names.functions).collect();

    let mut complaints = Vec::new();
    for (file, module, names) in &others {
        let is_released = |path: &Path| (2..=path.len()).any(|length| released.contains(&path[..length]));
        let paths = names.paths.iter().filter(|path| {
            members.iter().any(|member| path.ends_with(member))
                || names.resolve(module, path, true).iter().any(is_released)
        });
        let calls = names
            .calls
            .iter()
            .filter(|call| !functions.contains(call) && members.iter().any(|[_, member]| member == *call));
        for name in paths.map(|path| path.join("::")).chain(calls.map(|call| format!(".{call}()"))) {
            complaints.push(format!("{file}: uses {name}, which is kept in compat.rs; use today's name"));
        }
    }
    complaints
}
