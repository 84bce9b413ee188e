//! The boundary of the Paxos core, as far as Rust's privacy can't enforce it.
//!
//! The core consists of the files that `architecture.md` lists. It must stay short, and free of
//! timers and tuning. Outside it, a role may read ballots, promises and votes, but not build them.

use std::collections::BTreeSet;

use syn::visit::Visit;
use syn::{ExprStruct, ItemMod};

use crate::files::{Files, code_of, identifiers};
use crate::{ROLES, crate_of, hold, is_role_library, rust_files};

const ARCHITECTURE: &str = "deploy/docs/architecture.md";
/// The most lines that the core may have, with comments and without tests.
const MAX_CORE_LINES: usize = 2_000;
/// Names that belong to the code around the core.
const TIMING: [&str; 5] = ["Timer", "Delay", "Timeouts", "Tuning", "Config"];
/// The structs and variants that make or report a ballot, a promise or a vote.
const BUILT_IN_CORE: [&str; 9] =
    ["Ballot", "Prepare", "Promise", "Promised", "Accept", "Accepted", "Vote", "Voted", "QuorumReadReply"];
/// The exceptions: a file, and a name that it may build.
const EXCEPTIONS: [(&str, &str); 2] = [
    // It delays the entries of a received Accept that didn't fit on the disk.
    ("crates/acceptor/src/acceptor.rs", "Accept"),
    // This `Vote` is a step of a reconfiguration.
    ("crates/proposer/src/reconfig.rs", "Vote"),
];

/// The files in the first table of the section about the core.
fn core_files(files: &Files) -> BTreeSet<String> {
    let section = files[ARCHITECTURE].split("## The Paxos core").nth(1).unwrap();
    let table = section.split("\n#").next().unwrap();
    let links = table.split("](../../").skip(1);
    links.map(|link| link.split(')').next().unwrap().to_string()).collect()
}

fn core_is_short_and_untimed(files: &Files) -> Vec<String> {
    let mut complaints = Vec::new();
    let mut lines = 0;
    for path in core_files(files) {
        let text = files[&path].split("#[cfg(test)]").next().unwrap();
        lines += text.lines().count();

        let names = identifiers(&code_of(text));
        for name in TIMING.into_iter().filter(|name| names.contains(*name)) {
            complaints.push(format!("{path}: names {name}; keep timing and settings outside the Paxos core"));
        }
    }

    if lines > MAX_CORE_LINES {
        complaints.push(format!("the Paxos core has {lines} lines, more than {MAX_CORE_LINES}"));
    }
    complaints
}

#[test]
fn the_paxos_core_is_short_and_has_no_timers() {
    let page = "## The Paxos core\n[a](../../a.rs) [b](../../b.rs)\n### More\n[c](../../c.rs)";
    let long = "\n".repeat(MAX_CORE_LINES);
    let bad =
        [(ARCHITECTURE, page), ("a.rs", "use Tuning; // Timer"), ("b.rs", &long), ("c.rs", "use Timer;")];
    hold(core_is_short_and_untimed, &bad, 2);
}

/// The names in a file's struct expressions. Patterns and inline test modules don't count.
#[derive(Default)]
struct Built(BTreeSet<String>);

impl Visit<'_> for Built {
    fn visit_item_mod(&mut self, _tests: &ItemMod) {}

    fn visit_expr_struct(&mut self, built: &ExprStruct) {
        self.0.extend(built.path.segments.last().map(|last| last.ident.to_string()));
        syn::visit::visit_expr_struct(self, built);
    }
}

fn only_the_core_builds_votes(files: &Files) -> Vec<String> {
    let core = core_files(files);
    let is_around_core = |path: &str| {
        let is_test = path.contains("/tests/") || path.ends_with("/tests.rs");
        let is_role = crate_of(path).is_some_and(|name| ROLES.contains(&name)) && is_role_library(path);
        is_role && !is_test && !core.contains(path)
    };

    let mut complaints = Vec::new();
    for (path, text) in rust_files(files).filter(|(path, _)| is_around_core(path)) {
        let mut built = Built::default();
        built.visit_file(&syn::parse_file(text).unwrap());
        for name in BUILT_IN_CORE.into_iter().filter(|name| built.0.contains(*name)) {
            if !EXCEPTIONS.contains(&(path.as_str(), name)) {
                complaints.push(format!("{path}: builds a {name}, which only the Paxos core may do"));
            }
        }
    }
    complaints
}

#[test]
fn only_the_paxos_core_builds_ballots_promises_and_votes() {
    let forged = "fn f() { send(ToProposer::Promise(Promise { ballot: Ballot { round, ..old }, ..real })) }";
    let bad = [
        (ARCHITECTURE, "## The Paxos core\n[a](../../crates/acceptor/src/voting.rs)"),
        ("crates/acceptor/src/voting.rs", forged),
        ("crates/acceptor/src/acceptor.rs", forged),
        ("crates/acceptor/src/acceptor/tests.rs", forged),
        ("crates/proposer/src/lib.rs", "fn f() { let Promise { ballot, .. } = promise; }"),
    ];
    hold(only_the_core_builds_votes, &bad, 2);
}
