//! Runs rustdoc on small libraries before and after a change, and checks the complaints.

use std::process::Command;

use crate::compare::compare;
use crate::tree::Tree;

/// A module's name, and its source in the release and today.
type Case = (&'static str, &'static str, &'static str);

#[rustfmt::skip]
const BREAKING: &[Case] = &[
    ("removed", "pub fn f() {}", ""),
    ("hidden_later", "pub fn f() {}", "#[doc(hidden)] pub fn f() {}"),
    ("method_hidden_later", "pub struct S; impl S { pub fn f() {} }", "pub struct S; #[doc(hidden)] impl S { pub fn f() {} }"),
    ("export_hidden_later", "pub struct S;", "mod m { pub struct S; } #[doc(hidden)] pub use m::S;"),
    ("hidden_variant", "pub enum E { A }", "pub enum E { A, #[doc(hidden)] B }"),
    ("hidden_field", "pub struct S { pub a: u8 }", "pub struct S { pub a: u8, #[doc(hidden)] pub b: u8 }"),
    ("hidden_required", "pub trait T {}", "pub trait T { #[doc(hidden)] fn f(&self); }"),
    ("hidden_but_shown", "#[doc(hidden)] pub struct S(pub u8); pub fn f(_: S) {}", "#[doc(hidden)] pub struct S(pub i8); pub fn f(_: S) {}"),
    ("unhidden_open_struct", "#[doc(hidden)] pub struct S(pub u8);", "pub struct S(pub u8);"),
    ("private_method", "pub struct S; impl S { pub fn f() {} }", "pub struct S; impl S { fn f() {} }"),
    ("argument", "pub fn f(_: u32) {}", "pub fn f(_: u64) {}"),
    ("result", "pub fn f() -> Option<u8> { None }", "pub fn f() -> Option<i8> { None }"),
    ("our_argument", "pub struct A; pub struct B; pub fn f(_: A) {}", "pub struct A; pub struct B; pub fn f(_: B) {}"),
    ("namesake", "pub fn f(_: std::fmt::Error) {}", "pub fn f(_: std::io::Error) {}"),
    ("receiver_in_one_impl", "pub struct S<T>(T); impl S<u8> { pub fn f(&self) {} } impl S<i8> { pub fn f(self) {} }", "pub struct S<T>(T); impl S<u8> { pub fn f(self) {} } impl S<i8> { pub fn f(self) {} }"),
    ("receiver", "pub struct S; impl S { pub fn f(&self) {} }", "pub struct S; impl S { pub fn f(&mut self) {} }"),
    ("asynchronous", "pub fn f() {}", "pub async fn f() {}"),
    ("not_const", "pub const fn f() {}", "pub fn f() {}"),
    ("lifetime", "pub fn f(_: &u8) -> &'static str { \"\" }", "pub fn f(_: &u8) -> &str { \"\" }"),
    ("borrow", "pub fn f<'a>(a: &'a u8, _: &u8) -> &'a u8 { a }", "pub fn f<'a>(_: &u8, b: &'a u8) -> &'a u8 { b }"),
    ("opaque", "pub fn f() -> impl Copy + Send {}", "pub fn f() -> impl Copy {}"),
    ("closure", "pub fn f(_: impl Fn(u8)) {}", "pub fn f(_: impl Fn(u16)) {}"),
    ("field_type", "pub struct S { pub a: u8, b: u8 }", "pub struct S { pub a: u16, b: u8 }"),
    ("variant_type", "pub enum E { A(u8) }", "pub enum E { A(u16) }"),
    ("new_field", "pub struct S { pub a: u8 }", "pub struct S { pub a: u8, pub b: u8 }"),
    ("new_private_field", "pub struct S { pub a: u8 }", "pub struct S { pub a: u8, b: u8 }"),
    ("new_variant", "pub enum E { A }", "pub enum E { A, B }"),
    ("new_variant_field", "pub enum E { A { a: u8 } }", "pub enum E { A { a: u8, b: u8 } }"),
    ("constant", "pub const C: u32 = 1;", "pub const C: u64 = 1;"),
    ("array", "pub static C: [u8; 1] = [0; 1];", "pub static C: [u8; 2] = [0; 2];"),
    ("alias", "pub type A = Vec<u8>;", "pub type A = Vec<u16>;"),
    ("bound", "pub fn f<T>(_: T) {}", "pub fn f<T: Send>(_: T) {}"),
    ("sized", "pub fn f<T: ?Sized>(_: &T) {}", "pub fn f<T>(_: &T) {}"),
    ("type_bound", "pub struct S<T>(T);", "pub struct S<T: Copy>(T);"),
    ("impl_bound", "pub struct S<T>(T); impl<T> S<T> { pub fn f() {} }", "pub struct S<T>(T); impl<T: Copy> S<T> { pub fn f() {} }"),
    ("derive", "#[derive(PartialEq)] pub struct S;", "pub struct S;"),
    ("conversion", "pub struct S; impl From<S> for u8 { fn from(_: S) -> u8 { 0 } }", "pub struct S; impl From<S> for u16 { fn from(_: S) -> u16 { 0 } }"),
    ("associated", "pub trait T { type A; } impl T for u8 { type A = u8; }", "pub trait T { type A; } impl T for u8 { type A = i8; }"),
    ("required", "pub trait T {}", "pub trait T { fn f(&self); }"),
    ("looser_trait", "pub trait T { fn f<A: Copy>(); }", "pub trait T { fn f<A>(); }"),
    ("unnameable", "mod m { pub struct S { pub a: u8 } } pub fn f(_: m::S) {}", "mod m { pub struct S { pub a: i8 } } pub fn f(_: m::S) {}"),
    ("split", "pub struct A; pub use A as B;", "pub struct A; pub struct B;"),
    ("constructor", "pub struct A(pub u8);", "pub struct B(pub u8); pub type A = B;"),
    ("other_crate", "pub use base::Base;", ""),
    ("other_crates_glob", "pub use base::*;", "pub use base::Base;"),
    ("open_struct", "", "pub struct S { pub a: u8 }"),
    ("open_enum", "", "mod m { pub enum E { A } } pub use m::E;"),
    ("public_module", "", "pub mod m {}"),
];

#[rustfmt::skip]
const COMPATIBLE: &[Case] = &[
    ("moved", "pub struct S; pub fn f(_: S) {}", "mod m { pub struct S; pub fn f(_: S) {} } pub use m::*;"),
    ("renamed", "pub struct A(pub u8); pub fn f(_: A) {}", "pub struct B(pub u8); pub fn g(_: B) {} pub use {B as A, g as f};"),
    ("aliased", "pub enum A<T> { V(T) } impl<T> A<T> { pub fn f(self) {} }", "pub enum B<U> { V(U) } impl<U> B<U> { pub fn f(self) {} } pub type A<T> = B<T>;"),
    ("renamed_module", "pub mod a { pub struct S; }", "mod b { pub struct S; } pub mod a { pub use super::b::S; }"),
    ("new_home", "pub mod a { pub struct S; }", "pub mod b { pub mod c { pub struct S; } } pub mod a { pub use super::b::c::S; }"),
    ("renamed_unnameable", "mod m { pub struct A(pub u8); } pub fn f(_: m::A) {}", "mod n { pub struct B(pub u8); } pub fn f(_: n::B) {}"),
    ("expanded", "pub fn f(_: Result<u8, String>) {}", "pub type R<T, E = String> = Result<T, E>; pub fn f(_: R<u8>) {}"),
    ("spelling", "pub fn f<T: Copy + Send>(a: &T) -> &T { a }", "pub fn f<'x, U: Send>(b: &'x U) -> &'x U where U: Copy { b }"),
    ("own_name", "pub struct S; impl S { pub fn f() -> S { S } }", "pub struct S; impl S { pub fn f() -> Self { S } }"),
    ("static_constant", "pub const C: &str = \"\";", "pub const C: &'static str = \"a\";"),
    ("looser", "pub fn f<T: Copy>(_: &T) {}", "pub fn f<T: ?Sized>(_: &T) {}"),
    ("grown", "#[non_exhaustive] pub enum E { A } pub struct S(u8);", "#[non_exhaustive] pub enum E { A, B } #[derive(Clone)] pub struct S(u16, u8);"),
    ("provided", "pub trait T {}", "pub trait T { fn f(&self) {} }"),
    ("private_impl", "pub struct S; struct P; impl From<P> for S { fn from(_: P) -> S { S } }", "pub struct S;"),
    ("moved_in_other_crate", "pub fn f(_: base::Base) {}", "pub fn f(_: base::Renamed) {}"),
    ("born_hidden", "", "#[doc(hidden)] pub enum E { A } #[doc(hidden)] pub mod a { pub struct S; } mod b { pub struct T; pub struct U; } #[doc(hidden)] pub use b::{T, *};"),
    ("hidden_removed", "#[doc(hidden)] pub fn f() {} #[doc(hidden)] pub mod m { pub fn g() {} } mod n { pub fn h() {} } #[doc(hidden)] pub use n::h;", ""),
    ("hidden_members", "pub struct S { #[doc(hidden)] pub a: u8, b: u8 } impl S { #[doc(hidden)] pub fn f() {} } #[doc(hidden)] impl S { pub fn g() {} }", "pub struct S { b: u8 }"),
    ("hidden_provided", "pub trait T { #[doc(hidden)] fn f(&self) {} }", "pub trait T {}"),
    ("extensible", "", "#[non_exhaustive] pub enum E { A } pub struct S { pub a: u8, b: u8 }"),
];

/// Documents a library `base`, and a library `top` that uses it and has these modules.
fn tree<'a>(base: &str, modules: impl Iterator<Item = (&'a str, &'a str)>) -> Tree {
    let folder = tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
    let top: String = modules.map(|(name, source)| format!("pub mod {name} {{ {source} }}\n")).collect();
    std::fs::write(folder.path().join("base.rs"), base).unwrap();
    std::fs::write(folder.path().join("top.rs"), top).unwrap();
    let json =
        "-Zunstable-options --output-format=json --document-private-items --document-hidden-items -o .";
    for (program, arguments) in [
        ("rustc", "base.rs --emit=metadata".to_string()),
        ("rustdoc", format!("base.rs {json}")),
        ("rustdoc", format!("top.rs --extern=base=libbase.rmeta {json}")),
    ] {
        let mut command = Command::new(program);
        command.args(arguments.split(' ')).args(["--edition=2024", "--crate-type=lib", "--cap-lints=allow"]);
        let output = command.current_dir(&folder).env("RUSTC_BOOTSTRAP", "1").output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
    Tree::read(folder.path()).unwrap()
}

fn complaints(cases: &[Case]) -> Vec<String> {
    let released = tree("pub struct Base; pub fn f() {}", cases.iter().map(|case| (case.0, case.1)));
    let base = "mod moved { pub struct Renamed; } pub use moved::{Renamed, Renamed as Base}; pub fn f() {}";
    let current = tree(base, cases.iter().map(|case| (case.0, case.2)));
    let complaints = compare(&released, &current).complaints;
    complaints.into_iter().map(|(item, complaint)| format!("{item}: {complaint}")).collect()
}

#[test]
fn each_breaking_change_is_reported() {
    let complaints = complaints(BREAKING);
    let is_reported =
        |name: &str| complaints.iter().any(|complaint| complaint.contains(&format!("top::{name}::")));
    let missed: Vec<_> = BREAKING.iter().map(|case| case.0).filter(|name| !is_reported(name)).collect();
    assert!(missed.is_empty(), "missed {missed:?}, and reported:\n{}", complaints.join("\n"));
}

#[test]
fn no_compatible_change_is_reported() {
    assert_eq!(complaints(COMPATIBLE), [""; 0]);
}
