//! Lists what programs can rely on in an item: its own signature, and those of its fields,
//! variants, methods and impls.

use std::collections::BTreeMap;

use rustdoc_types::{Attribute, Id, Impl, Item, ItemEnum, StructKind, Trait, VariantKind, Visibility};

use crate::render::{Names, Renderer, Signature};
use crate::tree::{Reference, Tree, is_hidden};

/// Signatures by the name of what they describe.
pub(crate) type Signatures = BTreeMap<String, Signature>;

/// Describes an item, which is called `name` in both trees. Hidden members are left out, except
/// from the lists that programs must match or implement whole.
pub(crate) fn describe(tree: &Tree, names: &Names, origin: Reference, name: &str) -> Signatures {
    let mut members = Members { tree, names, origin, signatures: Signatures::new() };
    match tree.item(origin) {
        Some(item) => members.item(name.into(), item, Renderer::new(tree, names, origin)),
        None => members.fact(name.into(), format!("use {}", tree.definition_path(origin))),
    }
    members.signatures
}

/// Whether programs can build the struct or variant, or match the enum, by listing all its parts.
pub(crate) fn is_exhaustive(tree: &Tree, origin: Reference) -> bool {
    tree.item(origin).is_some_and(|item| {
        let is_open = match &item.inner {
            ItemEnum::Enum(_) | ItemEnum::Variant(_) => true,
            ItemEnum::Struct(_) => {
                parts(tree, origin, item).all(|field| field.visibility == Visibility::Public)
            }
            _ => false,
        };
        is_open && !item.attrs.contains(&Attribute::NonExhaustive)
    })
}

/// Whether the name of the struct is also a value: `Slot` in `Slot(1)`.
pub(crate) fn has_constructor(tree: &Tree, origin: Reference) -> bool {
    let is_tuple = tree.item(origin).is_some_and(|item| {
        matches!(&item.inner, ItemEnum::Struct(inner) if !matches!(inner.kind, StructKind::Plain { .. }))
    });
    is_tuple && is_exhaustive(tree, origin)
}

/// The fields of a struct or variant, or the variants of an enum.
fn parts<'a>(tree: &'a Tree, origin: Reference, item: &Item) -> impl Iterator<Item = &'a Item> + use<'a> {
    let ids: Vec<Id> = match &item.inner {
        ItemEnum::Enum(inner) => inner.variants.clone(),
        ItemEnum::Struct(inner) => match &inner.kind {
            StructKind::Unit => Vec::new(),
            StructKind::Tuple(fields) => fields.iter().flatten().copied().collect(),
            StructKind::Plain { fields, .. } => fields.clone(),
        },
        ItemEnum::Variant(inner) => match &inner.kind {
            VariantKind::Plain => Vec::new(),
            VariantKind::Tuple(fields) => fields.iter().flatten().copied().collect(),
            VariantKind::Struct { fields, .. } => fields.clone(),
        },
        _ => Vec::new(),
    };
    ids.into_iter().filter_map(move |id| tree.item(origin.with(id)))
}

fn name_of(item: &Item) -> &str {
    item.name.as_deref().unwrap_or_default()
}

struct Members<'a> {
    tree: &'a Tree,
    names: &'a Names,
    origin: Reference,
    signatures: Signatures,
}

impl<'a> Members<'a> {
    fn fact(&mut self, name: String, text: String) {
        self.signatures.insert(name, Signature { text, ..Signature::default() });
    }

    fn items(&self, ids: &[Id]) -> Vec<&'a Item> {
        ids.iter().filter_map(|id| self.tree.item(self.origin.with(*id))).collect()
    }

    fn offered_items(&self, ids: &[Id]) -> Vec<&'a Item> {
        self.items(ids).into_iter().filter(|item| !is_hidden(item)).collect()
    }

    fn item(&mut self, name: String, item: &Item, mut renderer: Renderer<'a>) {
        let text = match &item.inner {
            ItemEnum::Struct(inner) => {
                self.impls(&inner.impls);
                format!("struct{}", renderer.generics(&inner.generics))
            }
            ItemEnum::Enum(inner) => {
                self.impls(&inner.impls);
                format!("enum{}", renderer.generics(&inner.generics))
            }
            ItemEnum::Trait(inner) => {
                let generics = renderer.generics(&inner.generics);
                self.trait_(&name, inner, &renderer);
                format!("trait{generics}: {}", renderer.bounds(&inner.bounds))
            }
            ItemEnum::Variant(inner) => match inner.kind {
                VariantKind::Plain => "unit variant".into(),
                VariantKind::Tuple(_) => "tuple variant".into(),
                VariantKind::Struct { .. } => "struct variant".into(),
            },
            ItemEnum::Function(function) => {
                if function.header.is_const {
                    self.fact(format!("{name} as a const fn"), String::new());
                }
                renderer.function(function)
            }
            ItemEnum::StructField(type_) => renderer.type_(type_),
            ItemEnum::Constant { type_, .. } | ItemEnum::AssocConst { type_, .. } => {
                // A constant's references are static, whether or not it says so.
                format!("const: {}", renderer.with_static_lifetimes().type_(type_))
            }
            ItemEnum::Static(inner) => {
                format!("static: {}", renderer.with_static_lifetimes().type_(&inner.type_))
            }
            ItemEnum::TypeAlias(alias) => {
                format!("type{} = {}", renderer.generics(&alias.generics), renderer.type_(&alias.type_))
            }
            ItemEnum::AssocType { generics, bounds, type_ } => {
                let generics = renderer.generics(generics);
                match type_ {
                    Some(type_) => format!("type{generics} = {}", renderer.type_(type_)),
                    None => format!("type{generics}: {}", renderer.bounds(bounds)),
                }
            }
            ItemEnum::Module(_) => "mod".into(),
            _ => "a name".into(),
        };
        self.parts(&name, item, &renderer);
        self.signatures.insert(name, renderer.finish(text));
    }

    fn parts(&mut self, name: &str, item: &Item, renderer: &Renderer<'a>) {
        let mut all = Vec::new();
        for part in parts(self.tree, self.origin, item) {
            if part.visibility == Visibility::Public || !matches!(item.inner, ItemEnum::Struct(_)) {
                let separator = if matches!(part.inner, ItemEnum::Variant(_)) { "::" } else { "." };
                let part_name = format!("{name}{separator}{}", name_of(part));
                if !is_hidden(part) {
                    self.item(part_name, part, renderer.clone().without_demands());
                }
                all.push(name_of(part));
            }
        }
        if is_exhaustive(self.tree, self.origin.with(item.id)) {
            all.sort_unstable();
            self.fact(format!("{name} as an exhaustive list"), all.join(", "));
        }
    }

    fn trait_(&mut self, name: &str, inner: &Trait, renderer: &Renderer<'a>) {
        let mut required = Signature::default();
        for item in self.items(&inner.items) {
            let has_default = match &item.inner {
                ItemEnum::Function(function) => function.has_body,
                ItemEnum::AssocConst { value, .. } => value.is_some(),
                _ => false,
            };
            required.demands.extend((!has_default).then(|| name_of(item).to_string()));
            if has_default && is_hidden(item) {
                continue;
            }
            let member = format!("{name}::{}", name_of(item));
            self.item(member.clone(), item, renderer.clone().without_demands());
            // Programs both call and implement it, so its bounds may neither grow nor shrink.
            if let Some(Signature { text, demands, .. }) = self.signatures.get_mut(&member) {
                text.extend(std::mem::take(demands).iter().map(|demand| format!(", {demand}")));
            }
        }
        self.signatures.insert(format!("an impl of {name}"), required);
        if inner.is_dyn_compatible {
            self.fact(format!("dyn {name}"), String::new());
        }
        self.impls(&inner.implementations);
    }

    fn impls(&mut self, ids: &[Id]) {
        for item in self.offered_items(ids) {
            // cargo-semver-checks compares auto traits. Blanket impls follow from the others.
            if let ItemEnum::Impl(block @ Impl { is_synthetic: false, blanket_impl: None, .. }) = &item.inner
            {
                self.impl_block(block);
            }
        }
    }

    fn impl_block(&mut self, block: &Impl) {
        let mut renderer = Renderer::new(self.tree, self.names, self.origin);
        renderer.declare(&block.generics);
        let type_ = renderer.self_type(&block.for_);
        let trait_ = block.trait_.as_ref().map(|path| renderer.path(path));
        // No program can use an impl of a private trait, or for a private type.
        if renderer.has_unnamed() || trait_.as_deref() == Some("core::marker::StructuralPartialEq") {
            return;
        }
        renderer.demand_bounds(&block.generics);
        for item in self.offered_items(&block.items) {
            let name = match (&trait_, &item.inner) {
                (None, _) if item.visibility == Visibility::Public => format!("{type_}::{}", name_of(item)),
                (Some(trait_), ItemEnum::AssocType { .. }) => {
                    format!("<{type_} as {trait_}>::{}", name_of(item))
                }
                _ => continue,
            };
            self.item(name, item, renderer.clone());
        }
        if let Some(trait_) = trait_ {
            self.signatures.insert(format!("impl {trait_} for {type_}"), renderer.finish(String::new()));
        }
    }
}
