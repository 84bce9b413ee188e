//! All libraries of one source tree, and the paths by which programs can name their items.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use rustdoc_types::{
    Attribute, Crate, FORMAT_VERSION, GenericArg, GenericArgs, GenericParamDefKind, Id, Item, ItemEnum,
    ItemKind, Type, TypeAlias, Visibility,
};

/// An id in the JSON of one library. It may stand for an item of another crate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Reference {
    library: usize,
    id: Id,
}

impl Reference {
    /// Another id in the JSON of the same library.
    pub(crate) fn with(self, id: Id) -> Reference {
        Reference { id, ..self }
    }
}

/// One of Rust's namespaces: a module and a function may have the same path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Namespace {
    Type,
    Value,
    Macro,
}

/// What a public path leads to.
#[derive(Clone, Copy)]
pub(crate) struct Export {
    /// The definition, behind all re-exports and renaming aliases.
    pub(crate) item: Reference,
    /// Whether a type alias lies on the way. An alias can't be called as a constructor.
    pub(crate) is_alias: bool,
    /// Whether anything on the way is `#[doc(hidden)]`.
    pub(crate) is_hidden: bool,
}

impl Export {
    fn hidden_if(self, is_hidden: bool) -> Export {
        Export { is_hidden: self.is_hidden || is_hidden, ..self }
    }
}

/// Whether the item is `#[doc(hidden)]`, and so not offered to programs.
pub(crate) fn is_hidden(item: &Item) -> bool {
    item.attrs.iter().any(|attribute| matches!(attribute, Attribute::Other(text) if text == "#[doc(hidden)]"))
}

pub(crate) type Exports = BTreeMap<(String, Namespace), Export>;

pub(crate) struct Tree {
    libraries: Vec<Crate>,
    /// Our items by the path of their definition, which is how other libraries refer to them.
    definitions: HashMap<(Vec<String>, ItemKind), Reference>,
}

impl Tree {
    /// Reads a folder of JSON files that rustdoc has written with private and hidden items.
    pub(crate) fn read(folder: &Path) -> Result<Tree> {
        let mut tree = Tree { libraries: Vec::new(), definitions: HashMap::new() };
        for entry in folder.read_dir().with_context(|| format!("can't read {}", folder.display()))? {
            let file = entry?.path();
            if file.extension().is_none_or(|extension| extension != "json") {
                continue;
            }
            let json: Crate = serde_json::from_slice(&std::fs::read(&file)?).with_context(|| {
                let file = file.display();
                format!(
                    "{file} isn't in rustdoc's format {FORMAT_VERSION}: update rustdoc-types to match Rust"
                )
            })?;
            for (&id, summary) in json.paths.iter().filter(|(_, summary)| summary.crate_id == 0) {
                let item = Reference { library: tree.libraries.len(), id };
                tree.definitions.insert((summary.path.clone(), summary.kind), item);
            }
            tree.libraries.push(json);
        }
        ensure!(!tree.libraries.is_empty(), "{} has no rustdoc JSON", folder.display());
        Ok(tree)
    }

    /// The item in the library that defines it. An item of a dependency stays as it is.
    pub(crate) fn resolve(&self, reference: Reference) -> Reference {
        let summary = self.libraries[reference.library].paths.get(&reference.id);
        let foreign = summary.filter(|summary| summary.crate_id != 0);
        let definition =
            foreign.and_then(|summary| self.definitions.get(&(summary.path.clone(), summary.kind)));
        definition.copied().unwrap_or(reference)
    }

    /// The item, if this library defines it.
    pub(crate) fn item(&self, reference: Reference) -> Option<&Item> {
        self.libraries[reference.library].index.get(&reference.id).filter(|item| item.crate_id == 0)
    }

    /// The path at which the item is defined, private modules included.
    pub(crate) fn definition_path(&self, reference: Reference) -> String {
        let summary = self.libraries[reference.library].paths.get(&reference.id);
        summary.map_or_else(|| "an item without a path".into(), |summary| summary.path.join("::"))
    }

    /// Every path that a program can name.
    pub(crate) fn exports(&self) -> Exports {
        let mut exports = Exports::new();
        for (library, json) in self.libraries.iter().enumerate() {
            let root =
                Export { item: Reference { library, id: json.root }, is_alias: false, is_hidden: false };
            self.export((self.definition_path(root.item), Namespace::Type), root, &[], &mut exports);
        }
        exports
    }

    /// `outer` are the modules on the way here: a module may re-export one of them.
    fn export(&self, path: (String, Namespace), export: Export, outer: &[Reference], exports: &mut Exports) {
        if !outer.contains(&export.item) {
            let outer = [outer, &[export.item]].concat();
            for ((name, namespace), child) in self.children(export.item, &[]) {
                let child = child.hidden_if(export.is_hidden);
                self.export((format!("{}::{name}", path.0), namespace), child, &outer, exports);
            }
        }
        exports.insert(path, export);
    }

    /// The public names in a module. `importers` are the modules whose globs have led here.
    fn children(&self, module: Reference, importers: &[Reference]) -> Exports {
        let (mut named, mut globbed) = (Exports::new(), Exports::new());
        let ids = match self.item(module).map(|item| &item.inner) {
            Some(ItemEnum::Module(inner)) if !importers.contains(&module) => &inner.items,
            Some(ItemEnum::Enum(inner)) if !importers.is_empty() => &inner.variants,
            _ => return named,
        };
        for item in ids.iter().filter_map(|id| self.item(module.with(*id))) {
            if item.visibility != Visibility::Public && !matches!(item.inner, ItemEnum::Variant(_)) {
                continue;
            }
            match (&item.inner, &item.name) {
                (ItemEnum::Use(import), _) => {
                    let Some(target) = import.id.map(|id| self.resolve(module.with(id))) else { continue };
                    if import.is_glob {
                        let children = self.children(target, &[importers, &[module]].concat()).into_iter();
                        globbed
                            .extend(children.map(|(name, child)| (name, child.hidden_if(is_hidden(item)))));
                    } else {
                        let export = self.behind_aliases(target).hidden_if(is_hidden(item));
                        named.insert((import.name.clone(), self.namespace(target)), export);
                    }
                }
                (_, Some(name)) => {
                    let target = module.with(item.id);
                    named.insert((name.clone(), self.namespace(target)), self.behind_aliases(target));
                }
                (_, None) => {}
            }
        }
        // A name shadows the same name from a glob.
        globbed.extend(named);
        globbed
    }

    fn namespace(&self, item: Reference) -> Namespace {
        match self.libraries[item.library].paths.get(&item.id).map(|summary| summary.kind) {
            Some(ItemKind::Function | ItemKind::Constant | ItemKind::Static) => Namespace::Value,
            Some(ItemKind::Macro | ItemKind::ProcAttribute | ItemKind::ProcDerive) => Namespace::Macro,
            _ => Namespace::Type,
        }
    }

    fn behind_aliases(&self, item: Reference) -> Export {
        let is_hidden = self.item(item).is_some_and(is_hidden);
        if let Some(ItemEnum::TypeAlias(alias)) = self.item(item).map(|item| &item.inner)
            && let Some(target) = renamed_type(alias).map(|id| self.resolve(item.with(id)))
            && self.item(target).is_some()
        {
            return Export { is_alias: true, is_hidden, ..self.behind_aliases(target) };
        }
        Export { item, is_alias: false, is_hidden }
    }
}

/// The type that an alias only renames: `New` in `type Old<T> = New<T>`.
fn renamed_type(alias: &TypeAlias) -> Option<Id> {
    let Type::ResolvedPath(path) = &alias.type_ else { return None };
    let arguments = match path.args.as_deref() {
        Some(GenericArgs::AngleBracketed { args, .. }) => &args[..],
        _ => &[],
    };
    let parameters = alias.generics.params.iter().map(|parameter| match parameter.kind {
        GenericParamDefKind::Lifetime { .. } => GenericArg::Lifetime(parameter.name.clone()),
        _ => GenericArg::Type(Type::Generic(parameter.name.clone())),
    });
    parameters.eq(arguments.iter().cloned()).then_some(path.id)
}
