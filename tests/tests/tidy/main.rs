//! House rules that a machine can check: which crate may use which, where bytes and clocks may be
//! named, what a file looks like.
//!
//! Each rule is a function from the project's files to complaints. Each test first shows that its
//! rule finds the errors in a bad sample, then that it finds none in the project. What rustfmt and
//! clippy check isn't repeated here.

#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

mod files;
mod paxos_core;
mod readmes;
mod structure;

use std::collections::BTreeSet;

use files::{Files, code_of, identifiers, project};

const ROLES: [&str; 3] = ["acceptor", "proposer", "learner"];
const MAX_LINES: usize = 800;
/// Most columns of a comment line. Tables, code and links may be wider.
const PROSE_COLUMNS: usize = 100;

/// The crates that each crate may use, also in its `main.rs`.
#[rustfmt::skip]
const ARROWS: &[(&str, &[&str])] = &[
    ("checker", &[]),
    ("protocol", &[]),
    ("console", &["protocol"]),
    ("journal", &[]),
    ("store", &["protocol"]),
    ("process", &["protocol"]),
    ("link", &["protocol"]),
    ("engine", &["protocol", "journal", "store"]),
    ("daemon", &["protocol", "process", "link", "journal", "console"]),
    ("acceptor", &["protocol", "process", "journal", "daemon", "console"]),
    ("proposer", &["protocol", "daemon"]),
    ("learner", &["protocol", "journal", "store", "engine", "daemon", "console"]),
    ("client", &["protocol", "link"]),
    // The store defines the format of a learner's snapshot.
    ("admin", &["protocol", "link", "store", "client"]),
    // A recovery reads the files of acceptors and learners with their own code.
    ("backup", &["protocol", "journal", "link", "store", "engine", "acceptor", "client", "admin", "console"]),
    ("synod", &["protocol", "link", "admin", "backup", "client", "console"]),
    // The three roles in the daemons' event loop, inside a user's test.
    ("test-cluster", &["protocol", "console", "store", "acceptor", "proposer", "learner", "daemon", "client", "admin"]),
    // It forms clusters and asks processes how they are, as the `synod` command does.
    ("supervisor", &["protocol", "journal", "client", "admin", "checker", "console"]),
    ("gateway", &["protocol", "link", "client", "admin", "console"]),
    // The gateway has etcd's messages, and an import begins like a restore.
    ("import", &["protocol", "link", "client", "admin", "backup", "console", "gateway"]),
    // A server runs all roles and a gateway.
    (
        "server",
        &[
            "protocol", "journal", "link", "client", "admin", "console", "daemon", "acceptor",
            "proposer", "learner", "backup", "gateway",
        ],
    ),
    ("gateway-program", &["protocol", "link", "console", "daemon", "gateway", "import", "server"]),
    // The roles, moved by hand; a running cluster; and one that it starts.
    (
        "view",
        &[
            "protocol", "store", "acceptor", "proposer", "learner", "process", "client",
            "admin", "supervisor", "console",
        ],
    ),
];

/// What may be at the top, besides dot-files and build output.
const TOP: &[&str] = &[
    "Cargo.toml",
    "Cargo.lock",
    "README.md",
    "CHANGELOG.md",
    "LICENSE-MIT",
    "LICENSE-APACHE",
    "rust-toolchain.toml",
    "deny.toml",
    "clippy.toml",
    "rustfmt.toml",
    "crates",
    "tests",
    "deploy",
    "scripts",
];

/// Checks that `rule` makes this many complaints about `bad`, and none about the project.
#[track_caller]
fn hold(rule: impl Fn(&Files) -> Vec<String>, bad: &[(&str, &str)], complaints: usize) {
    let sample = bad.iter().map(|(path, text)| (path.to_string(), text.to_string())).collect();
    let found = rule(&sample);
    assert_eq!(found.len(), complaints, "on the bad sample: {found:#?}");
    let found = rule(project());
    assert!(found.is_empty(), "{}", found.join("\n"));
}

fn rust_files(files: &Files) -> impl Iterator<Item = (&String, &String)> {
    files.iter().filter(|(path, _)| path.ends_with(".rs"))
}

/// The crate a path belongs to: `crates/<name>/...`.
fn crate_of(path: &str) -> Option<&str> {
    path.strip_prefix("crates/")?.split_once('/').map(|(name, _)| name)
}

/// The folder of one of our packages: `synod-store` lies in `store`, `synod` in `synod`.
fn folder_of(package: &str) -> Option<&str> {
    match package {
        "synod" => Some(package),
        "synod-gateway" => Some("gateway-program"),
        "synod-gateway-lib" => Some("gateway"),
        _ => package.strip_prefix("synod-"),
    }
}

/// The deterministic part of roles, store and process: everything in `src` but a `main.rs`.
fn is_role_library(path: &str) -> bool {
    let inside =
        crate_of(path).is_some_and(|name| ROLES.contains(&name) || ["store", "process"].contains(&name));
    // Not in the library: the program's wiring and threads, and offline tools beside the daemon.
    let program =
        path.ends_with("/src/main.rs") || path.contains("/src/commands/") || path.contains("/src/daemon");
    inside && path.ends_with(".rs") && path.contains("/src/") && !program
}

fn manifests_follow_the_arrows(files: &Files) -> Vec<String> {
    let mut complaints = Vec::new();
    for (path, text) in files.iter().filter(|(path, _)| path.ends_with("/Cargo.toml")) {
        let Some(name) = crate_of(path) else { continue };
        let Some((_, allowed)) = ARROWS.iter().find(|(known, _)| *known == name) else {
            complaints
                .push(format!("{path}: a crate that the arrows don't know; add it to tidy with its reason"));
            continue;
        };
        let manifest: toml::Table = text.parse().unwrap();
        let targets = manifest.get("target").and_then(toml::Value::as_table);
        for table in ["dependencies", "build-dependencies", "dev-dependencies"] {
            let tables = targets.into_iter().flatten().filter_map(|(_, target)| target.get(table));
            let named = tables.chain(manifest.get(table)).filter_map(toml::Value::as_table).flatten();
            for ours in named.filter_map(|(dependency, _)| folder_of(dependency)) {
                if !allowed.contains(&ours) && ours != name {
                    complaints.push(format!("{path}: {name} may not stand on {ours} ([{table}])"));
                }
            }
        }
    }
    complaints
}

#[test]
fn crates_stand_only_on_what_the_arrows_allow() {
    let bad = [
        ("crates/acceptor/Cargo.toml", "[dependencies]\nsynod-proposer.workspace = true"),
        ("crates/journal/Cargo.toml", "[dev-dependencies]\nsynod-protocol.workspace = true"),
        ("crates/stranger/Cargo.toml", "[dependencies]"),
        ("crates/learner/Cargo.toml", "[dependencies]\nsynod-store.workspace = true"),
        ("crates/client/Cargo.toml", "[target.x.dependencies]\nsynod.workspace = true"),
    ];
    hold(manifests_follow_the_arrows, &bad, 4);
}

/// The crates that `name` links, directly or through others.
fn below(name: &str) -> BTreeSet<&'static str> {
    let used = ARROWS.iter().filter(|(known, _)| *known == name).flat_map(|(_, used)| *used);
    used.flat_map(|used| below(used).into_iter().chain([*used])).collect()
}

#[test]
fn the_gateway_links_no_role_journal_or_engine() {
    let stateful = BTreeSet::from_iter(ROLES.into_iter().chain(["journal", "engine"]));
    assert!(below("server").is_superset(&stateful));
    assert_eq!(&below("gateway") & &stateful, BTreeSet::new());
}

/// A role doesn't use the daemon: only `main.rs` and its wiring do. And it never uses another role.
fn role_libraries_know_no_daemon(files: &Files) -> Vec<String> {
    let mut complaints = Vec::new();
    for (path, text) in rust_files(files) {
        let Some(name) = crate_of(path).filter(|name| ROLES.contains(name)) else { continue };
        let named = identifiers(&code_of(text));
        let is_wiring = path.ends_with("/src/main.rs") || path.contains("/src/daemon");
        if !is_wiring && named.contains("synod_daemon") {
            complaints.push(format!("{path}: only main.rs and the module `daemon` may name synod_daemon"));
        }
        for other in ROLES.iter().filter(|other| **other != name) {
            if named.contains(&format!("synod_{other}")) {
                complaints.push(format!("{path}: roles never name each other, and this names {other}"));
            }
        }
    }
    complaints
}

#[test]
fn roles_never_name_each_other_and_only_main_names_the_daemon() {
    let bad = [
        ("crates/acceptor/src/lib.rs", "use synod_daemon::Storage;"),
        ("crates/acceptor/src/main.rs", "use synod_daemon::Storage; // not synod_learner"),
        ("crates/proposer/tests/x.rs", "use synod_acceptor::Acceptor;"),
    ];
    hold(role_libraries_know_no_daemon, &bad, 2);
}

fn role_libraries_are_deterministic(files: &Files) -> Vec<String> {
    const FORBIDDEN: [&str; 12] = [
        "HashMap",
        "HashSet",
        "RandomState",
        "Instant",
        "SystemTime",
        "rand",
        "tokio",
        "thread",
        "fs",
        "net",
        "env",
        "process",
    ];
    let mut complaints = Vec::new();
    for (path, text) in rust_files(files).filter(|(path, _)| is_role_library(path)) {
        let named = identifiers(&code_of(text));
        for word in FORBIDDEN.into_iter().filter(|word| named.contains(*word)) {
            complaints.push(format!("{path}: names {word}; role libraries are deterministic and do no I/O"));
        }
    }
    complaints
}

#[test]
fn role_libraries_have_no_clock_no_chance_and_no_io() {
    let bad = [
        ("crates/acceptor/src/lib.rs", "use std::collections::HashMap; // Instant is only spoken of"),
        ("crates/store/src/state_machine.rs", "let file = std::fs::read(\"tokio\");"),
        ("crates/learner/src/reads.rs", "use std::{net::TcpStream, time::Instant};"),
        ("crates/learner/src/main.rs", "use std::time::Instant;"),
    ];
    hold(role_libraries_are_deterministic, &bad, 4);
}

#[test]
fn modules_of_a_crate_are_layered() {
    let methods = "impl crate::d::Wide {}";
    let bad = [
        ("crates/store/src/lib.rs", "pub use b::B; pub struct Top;"),
        ("crates/store/src/a.rs", "use crate::{B, Top}; pub struct A;"),
        ("crates/store/src/b.rs", "pub struct B;"),
        ("crates/store/src/b/inner.rs", "fn f() { let _ = (super::B, crate::a::A); }"),
        ("crates/store/src/c.rs", "use crate::a::A;"),
        ("crates/store/src/tests.rs", "use crate::Top;"),
        ("crates/store/src/d.rs", "pub struct Wide;"),
        ("crates/store/src/d/w.rs", methods),
        ("crates/store/src/d/x.rs", methods),
        ("crates/store/src/d/y.rs", methods),
        ("crates/store/src/d/z.rs", methods),
    ];
    // One use of the root, both edges of one cycle, and one type in four files.
    hold(structure::modules_are_layered, &bad, 4);
}

/// A test that prints the word by itself, or is ignored in silence, would pass CI without running.
fn tests_are_left_out_openly(files: &Files) -> Vec<String> {
    let mut complaints = Vec::new();
    for (path, text) in rust_files(files).filter(|(path, _)| !path.starts_with("tests/tests/tidy/")) {
        if text.contains("\"SKIPPED") && path != "tests/src/skip.rs" {
            complaints.push(format!("{path}: prints SKIPPED; call `skip`, which fails in CI"));
        }
        if code_of(text).contains("#[ignore]") {
            complaints.push(format!("{path}: ignores a test; give the reason: #[ignore = \"...\"]"));
        }
    }
    complaints
}

#[test]
fn no_test_is_left_out_in_silence() {
    let bad = [
        ("tests/tests/process/a.rs", "return println!(\"SKIPPED: no etcd\");"),
        ("tests/tests/process/b.rs", "#[ignore]\nfn long() {}"),
        ("tests/tests/process/c.rs", "#[ignore = \"takes minutes\"]\nfn long() { skip(\"no etcd\") }"),
    ];
    hold(tests_are_left_out_openly, &bad, 2);
}

fn bincode_is_confined(files: &Files) -> Vec<String> {
    let may = |path: &str| {
        path == "crates/protocol/src/codec.rs" || path == "crates/protocol/Cargo.toml" || path == "Cargo.toml"
    };
    let named = |path: &str, text: &str| match path.rsplit_once('.') {
        Some((_, "rs")) => identifiers(&code_of(text)).contains("bincode"),
        _ => path.ends_with("Cargo.toml") && text.contains("bincode"),
    };
    let found = files.iter().filter(|(path, text)| !may(path) && named(path, text));
    found.map(|(path, _)| format!("{path}: names bincode, which only codec.rs may")).collect()
}

#[test]
fn bincode_is_named_in_the_codec_alone() {
    let bad = [
        ("crates/journal/src/format.rs", "bincode::encode()"),
        ("crates/journal/Cargo.toml", "[dependencies]\nbincode.workspace = true"),
        ("crates/protocol/src/codec.rs", "bincode::encode()"),
        ("crates/protocol/src/ids.rs", "// not bincode"),
    ];
    hold(bincode_is_confined, &bad, 2);
}

/// std's macros panic when nobody reads the output any more. The console's macros end the program
/// quietly.
fn programs_print_through_the_console(files: &Files) -> Vec<String> {
    let mut complaints = Vec::new();
    for (path, text) in rust_files(files) {
        let is_program = crate_of(path).is_some_and(|name| name != "console") && path.contains("/src/");
        let is_test = path.contains("/tests/") || path.ends_with("/tests.rs");
        let code = code_of(text.split("mod tests {").next().unwrap_or_default());
        let prints = code.contains("println!") || code.contains("print!");
        if is_program && !is_test && prints && !code.contains("synod_console::") {
            complaints.push(format!("{path}: prints with std's macros; use synod_console's"));
        }
    }
    complaints
}

#[test]
fn programs_print_only_what_may_stay_unread() {
    let bad = [
        ("crates/view/src/main.rs", "println!()"),
        ("crates/synod/src/main.rs", "use synod_console::println; fn main() { println!() }"),
        ("crates/store/src/lib.rs", "// println!\n#[cfg(test)]\nmod tests { println!() }"),
        ("crates/store/src/memory/tests.rs", "eprint!()"),
        ("crates/learner/src/commands/store.rs", "eprint!()"),
    ];
    hold(programs_print_through_the_console, &bad, 2);
}

/// A direct print would miss the format, the level and the outputs of a server's log.
fn servers_only_log(files: &Files) -> Vec<String> {
    const PRINTS: [&str; 7] = ["print", "println", "eprint", "eprintln", "dbg", "stdout", "stderr"];
    // The commands in a server's program, and the outputs of its log.
    const COMMANDS: [&str; 5] =
        ["/bin/synod-floor.rs", "/bin/synod-rounds.rs", "/src/commands/", "import/src/", "/log_outputs.rs"];
    // An import's progress; `--version` and `--help`. Each count includes the macro's import.
    const COUNTED: [(&str, usize); 2] =
        [("crates/gateway-program/src/main.rs", 2), ("crates/server/src/etcd_program.rs", 3)];

    let mut linked = below("gateway-program");
    linked.insert("gateway-program");
    linked.remove("console");

    let mut complaints = Vec::new();
    for (path, text) in rust_files(files) {
        let is_linked = crate_of(path).is_some_and(|name| linked.contains(name)) && path.contains("/src/");
        let is_test = path.contains("/tests/") || path.ends_with("/tests.rs");
        if !is_linked || is_test || COMMANDS.iter().any(|part| path.contains(part)) {
            continue;
        }

        let code = code_of(text.split("mod tests {").next().unwrap_or_default());
        let words = code.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
        let allowed = COUNTED.iter().find(|(known, _)| known == path).map_or(0, |(_, count)| *count);
        if words.filter(|word| PRINTS.contains(word)).count() > allowed {
            complaints.push(format!("{path}: prints in a server; use tracing's macros, or return an error"));
        }
    }
    complaints
}

#[test]
fn servers_say_everything_through_their_log() {
    let bad = [
        ("crates/gateway/src/origin.rs", "use synod_console::eprintln;"),
        (
            "crates/gateway-program/src/main.rs",
            "use synod_console::eprintln; fn f() { eprintln!(); eprintln!() }",
        ),
        ("crates/engine/src/lsm.rs", "writeln!(io::stderr())"),
        ("crates/import/src/import/copy.rs", "println!()"),
        ("crates/synod/src/cli.rs", "println!()"),
        ("crates/link/src/tls.rs", "fn fingerprint() {} // println!"),
    ];
    hold(servers_only_log, &bad, 3);
}

/// Whether a line is comment text, and too wide.
fn is_wide_prose(line: &str) -> bool {
    let Some(comment) = line.trim_start().strip_prefix("//") else { return false };
    let prose = comment.trim_start_matches(['/', '!']).strip_prefix(' ').unwrap_or_default();
    !prose.starts_with([' ', '|', '[']) && line.chars().count() > PROSE_COLUMNS
}

fn files_look_like_files(files: &Files) -> Vec<String> {
    let unfinished = [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("XX", "X")];
    let mut complaints = Vec::new();
    for (path, text) in files {
        if path.ends_with(".rs") && !text.starts_with("//! ") {
            complaints.push(format!(
                "{path}: must open with `//!`: what it is, what it holds, which rules it upholds"
            ));
        }
        let lines = text.lines().count();
        if path.ends_with(".rs") && lines > MAX_LINES {
            complaints
                .push(format!("{path}: {lines} lines, more than {MAX_LINES}: split it by what it does"));
        }
        for line in text.lines().filter(|line| path.ends_with(".rs") && is_wide_prose(line)) {
            complaints.push(format!("{path}: a comment is wider than {PROSE_COLUMNS} columns: {line}"));
        }
        for word in unfinished {
            let words = text.split(|letter: char| !letter.is_alphanumeric());
            if words.filter(|found| *found == word).count() > 0 {
                complaints.push(format!("{path}: {word} belongs into the tracker"));
            }
        }
    }
    complaints
}

#[test]
fn every_file_says_what_it_is_and_ends_in_time() {
    let long = format!("//! Long.\n{}", "\n".repeat(MAX_LINES));
    let unfinished = concat!("# TO", "DO: write");
    let wide = format!("//! Wide.\n    /// {}", "word ".repeat(20));
    let table = format!("//! Table.\n//! | {}", "word ".repeat(20));
    let bad = [
        ("crates/client/src/lib.rs", "use std::fmt;"),
        ("crates/client/src/long.rs", long.as_str()),
        ("crates/client/src/wide.rs", wide.as_str()),
        ("crates/client/src/table.rs", table.as_str()),
        ("scripts/check.sh", unfinished),
    ];
    hold(files_look_like_files, &bad, 4);
}

/// The words of a name: `commit_index`, `CommitIndex` are both `commit` and `index`.
fn words(name: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    for letter in name.chars() {
        if letter == '_' || letter.is_uppercase() {
            words.push(String::new());
        }
        if letter != '_' {
            words.last_mut().expect("it starts with one").extend(letter.to_lowercase());
        }
    }
    words.into_iter().filter(|word| !word.is_empty()).collect()
}

fn names_keep_to_the_glossary(files: &Files) -> Vec<String> {
    const STRANGE: [&str; 6] = ["term", "epoch", "decide", "decided", "decision", "raft"];
    let mut complaints = Vec::new();
    for (path, text) in rust_files(files) {
        if !is_role_library(path) && crate_of(path) != Some("protocol") {
            continue;
        }
        for name in identifiers(&code_of(text)) {
            let words = words(&name);
            // "Group commit" is a good name in the journal. A "commit index" belongs to another
            // algorithm.
            let commit_index = words.windows(2).any(|two| two == ["commit", "index"]);
            if commit_index || words.iter().any(|word| STRANGE.contains(&word.as_str())) {
                complaints.push(format!(
                    "{path}: `{name}` isn't a word of the glossary (ballot, slot, chosen, ...)"
                ));
            }
        }
    }
    complaints
}

#[test]
fn roles_speak_the_glossary() {
    let bad = [
        ("crates/proposer/src/lib.rs", "let commit_index = term; // the epoch of Raft"),
        ("crates/learner/src/log.rs", "struct DecidedSlot; let determined = 1;"),
        ("crates/client/src/lib.rs", "let term = 1;"),
    ];
    hold(names_keep_to_the_glossary, &bad, 3);
}

fn the_top_holds_what_the_plan_says(files: &Files) -> Vec<String> {
    let top: BTreeSet<&str> = files.keys().map(|path| path.split('/').next().unwrap_or(path)).collect();
    let strange = top.into_iter().filter(|name| !name.starts_with('.') && !TOP.contains(name));
    strange.map(|name| format!("{name}: doesn't belong at the top")).collect()
}

#[test]
fn nothing_strange_lies_at_the_top() {
    let bad = [("notes.md", ""), ("docs/plan.md", ""), (".ci/run", ""), ("crates/README.md", "")];
    hold(the_top_holds_what_the_plan_says, &bad, 2);
}

/// The client's calls whose documentation has no example.
fn calls_without_example(files: &Files) -> Vec<String> {
    let mut lacking = Vec::new();
    for (path, text) in files.iter().filter(|(path, _)| path.starts_with("crates/client/src/")) {
        let (mut is_client, mut has_example) = (false, false);
        for line in text.lines() {
            match line {
                "impl Client {" => is_client = true,
                "}" => is_client = false,
                _ if line.contains("/// ```") || line.contains("[example]") => has_example = true,
                _ if line.starts_with("    pub ") && line.contains("fn ") && !line.contains("pub(") => {
                    if is_client && !has_example {
                        lacking.push(format!("{path}: no example for `{}`", line.trim()));
                    }
                    has_example = false;
                }
                _ => {}
            }
        }
    }
    lacking
}

#[test]
fn every_call_of_the_client_has_an_example() {
    let bad =
        "impl Client {\n    /// ```\n    pub fn shown() {}\n\n    /// Text.\n    pub async fn bare() {}\n}\n";
    hold(calls_without_example, &[("crates/client/src/client.rs", bad)], 1);
}
