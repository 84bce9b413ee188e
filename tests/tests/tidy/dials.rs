//! Our own dials name their scope (S13). The released functions take it from the attachment of a
//! `Cluster`, and check nothing if that has none.

use std::collections::BTreeSet;

use proc_macro2::{TokenStream, TokenTree};

use crate::files::Files;
use crate::structure::{Path, read_paths};
use crate::{crate_of, hold, rust_files};

/// The released functions that dial, after their module or type.
const RELEASED: [(&str, &[&str]); 3] = [
    ("synod_link", &["dial", "dial_member", "discover_members", "locate_members"]),
    ("rpc", &["connect", "status", "form", "reconfigure"]),
    ("StatusPoller", &["new", "members", "members_and_observers", "follow"]),
];
/// These ask the processes that they have started themselves, whichever cluster those are in.
const EXEMPT: [&str; 2] = ["bench", "supervisor"];

/// The paths that these tokens name or import, also inside macros.
fn paths_in(stream: TokenStream) -> BTreeSet<Path> {
    let tokens = Vec::from_iter(stream);
    let is_colon =
        |at: usize| matches!(tokens.get(at), Some(TokenTree::Punct(mark)) if mark.as_char() == ':');
    let is_separator = |at: usize| is_colon(at) && is_colon(at + 1);

    let mut paths = BTreeSet::new();
    for (at, token) in tokens.iter().enumerate() {
        match token {
            TokenTree::Group(group) => paths.extend(paths_in(group.stream())),
            TokenTree::Ident(_) if is_separator(at + 1) && !(at > 1 && is_separator(at - 2)) => {
                let mut leaves = Vec::new();
                read_paths(&tokens[at..], Path::new(), &mut leaves);
                paths.extend(leaves.into_iter().map(|(_, path)| path));
            }
            _ => {}
        }
    }
    paths
}

fn dials_without_scope(files: &Files) -> Vec<String> {
    let is_checked =
        |file: &str| crate_of(file).is_some_and(|name| !EXEMPT.contains(&name)) && !file.contains("/tests");

    let mut complaints = Vec::new();
    for (file, text) in rust_files(files).filter(|(file, _)| is_checked(file)) {
        for path in paths_in(text.parse().unwrap()) {
            if let [.., parent, name] = &path[..]
                && RELEASED.iter().any(|(known, names)| known == parent && names.contains(&name.as_str()))
            {
                complaints
                    .push(format!("{file}: {parent}::{name} takes no scope; use a Scope or a ScopedCluster"));
            }
        }
    }
    complaints
}

#[test]
fn our_own_dials_name_their_scope() {
    let bad = [
        ("crates/member/src/a.rs", "use synod_link::{Scope, dial}; fn f() { join!(rpc::status(file)); }"),
        ("crates/gateway/src/a.rs", "fn f() { synod_operator::StatusPoller::members(file); }"),
        ("crates/gateway/src/b.rs", "fn f() { scope.dial(file); scoped.status(node); } // rpc::status"),
        ("crates/daemon/src/tests.rs", "fn f() { synod_link::dial(file); }"),
    ];
    hold(dials_without_scope, &bad, 3);
}
