//! What must stay true of the pages: each safety rule has a line and a test, each link leads
//! somewhere, and the README leads to every page.

use std::collections::BTreeSet;

use crate::files::{Files, code_of};
use crate::{hold, rust_files};

/// The folder of the manual.
const MANUAL: &str = "deploy/docs/";
/// The page that defines the rules.
const SPECIFICATION: &str = "deploy/docs/specification.md";

/// Each safety rule has a line of its own, `| S4 | ...`, and a test `s4_...`.
fn safety_rules_are_tested(files: &Files) -> Vec<String> {
    let page = files.get(SPECIFICATION).map(String::as_str).unwrap_or_default();
    let mut tests = BTreeSet::new();
    for (_, text) in rust_files(files) {
        let code = code_of(text);
        // The attribute of a test function: `#[test]`, or tokio's with its settings.
        let attributes = code.match_indices("#[test]").chain(code.match_indices("#[tokio::test"));
        for after in attributes.map(|(at, _)| &code[at..]) {
            let name = after.split("fn ").nth(1).and_then(|rest| rest.split('(').next()).unwrap_or_default();
            tests.extend(name.split_once('_').map(|(rule, _)| rule.to_string()));
        }
    }
    let mut complaints = Vec::new();
    for rule in 1..=13 {
        if !page.lines().any(|line| line.starts_with(&format!("| S{rule} |"))) {
            complaints.push(format!("{SPECIFICATION}: no row for S{rule}"));
        }
        if !tests.contains(&format!("s{rule}")) {
            complaints.push(format!("S{rule}: no test named s{rule}_..."));
        }
    }
    complaints
}

#[test]
fn every_safety_rule_has_a_line_and_a_test() {
    let page: String =
        (1..=13).filter(|rule| *rule != 7).map(|rule| format!("| S{rule} | rule |\n")).collect();
    let tests: String =
        (2..=9).chain([13]).map(|rule| format!("#[test]\nfn s{rule}_holds() {{}}\n")).collect();
    let tests = format!(
        "//! Tests.\n{tests}#[tokio::test(flavor = \"x\")]\nasync fn s10_holds() {{}}\n#[test]\nfn s11_holds() {{}}\n\
         // fn s1_is_only_spoken_of()\nfn s12_is_no_test() {{}}"
    );
    let bad = [(SPECIFICATION, page.as_str()), ("crates/acceptor/src/tests.rs", tests.as_str())];
    hold(safety_rules_are_tested, &bad, 3);
}

/// Each function that the specification links to is in that file, and each named test exists.
fn specification_names_real_functions(files: &Files) -> Vec<String> {
    let defines =
        |text: &str, name: &str| ["(", "<"].iter().any(|next| text.contains(&format!("fn {name}{next}")));

    let mut complaints = Vec::new();
    for row in files[SPECIFICATION].lines().filter(|line| line.starts_with("| ")) {
        for link in row.split("[`").skip(1) {
            let Some((name, rest)) = link.split_once("`](") else { continue };
            let path = target(SPECIFICATION, rest.split(')').next().unwrap_or_default());
            if !files.get(&path).is_some_and(|text| defines(text, name)) {
                complaints.push(format!("{SPECIFICATION}: {path} has no function {name}"));
            }
        }

        let last_cell = row.strip_suffix("` |").and_then(|row| row.rsplit_once("| `"));
        if let Some((_, test)) = last_cell
            && !rust_files(files).any(|(_, text)| defines(text, test))
        {
            complaints.push(format!("{SPECIFICATION}: there is no test {test}"));
        }
    }
    complaints
}

#[test]
fn the_functions_and_tests_in_the_specification_exist() {
    let page = "| S1 | x | [`kept`](../../crates/a.rs), [`moved`](../../crates/a.rs) | `s1_kept` |\n\
                | S2 | x | [`kept`](../../crates/a.rs) | `s2_renamed` |";
    let bad = [
        (SPECIFICATION, page),
        ("crates/a.rs", "fn kept<T>() {}"),
        ("b.rs", "fn moved() {} fn s1_kept() {}"),
    ];
    hold(specification_names_real_functions, &bad, 2);
}

/// The targets of a page's links inside the project: of `[name](path)`, and of `[name]: path` on
/// its own line.
fn links(text: &str) -> impl Iterator<Item = &str> {
    let inline = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    let listed =
        text.lines().filter(|line| line.starts_with('[')).filter_map(|line| line.split("]: ").nth(1));
    inline.chain(listed).filter(|path| !path.contains("://"))
}

/// The path from the top that `link` on `page` leads to.
fn target(page: &str, link: &str) -> String {
    let mut folders: Vec<&str> = page.split('/').collect();
    folders.pop();
    for part in link.split('/') {
        match part {
            ".." => drop(folders.pop()),
            part => folders.push(part),
        }
    }
    folders.join("/")
}

/// The anchors of a page's headings: `a-learners-disk` for `## A learner's disk`.
fn anchors(text: &str) -> Vec<String> {
    let prose = text.split("```").step_by(2).flat_map(str::lines);
    let headings = prose.filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| {
        let words = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        words.replace(|letter: char| !letter.is_alphanumeric() && !"-_".contains(letter), "")
    };
    headings.map(anchor).collect()
}

fn links_lead_somewhere(files: &Files) -> Vec<String> {
    let mut complaints = Vec::new();
    for (page, text) in files.iter().filter(|(path, _)| path.ends_with(".md")) {
        for link in links(text) {
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            let path = if path.is_empty() { page.clone() } else { target(page, path) };
            let Some(there) = files.get(&path) else {
                complaints.push(format!("{page}: nothing lies at {link}"));
                continue;
            };
            if !anchor.is_empty() && !anchors(there).contains(&anchor.to_string()) {
                complaints.push(format!("{page}: {path} has no heading for {link}"));
            }
            // scripts/release.sh turns links to source code into plain text.
            if page.starts_with(MANUAL) && !path.starts_with("deploy/") && !link.starts_with("../../crates/")
            {
                complaints.push(format!("{page}: releases ship this page without {path}"));
            }
        }
    }
    complaints
}

#[test]
fn every_link_leads_to_a_file_and_its_heading() {
    let page = "[a](../README.md), [b](src/lib.rs), [c](https://rustup.rs), [d]\n\n[d]: src/none.rs";
    let manual = "## A learner's disk\n```sh\n# no\n```\n[a](#a-learners-disk) [b](#no) [c](../../README.md)";
    let bad = [
        ("README.md", "[a](b/README.md) [b](deploy/docs/a.md#a-learners-disk) [c](deploy/docs/a.md#none)"),
        ("b/README.md", page),
        ("b/src/lib.rs", "//! B."),
        ("deploy/docs/a.md", manual),
    ];
    hold(links_lead_somewhere, &bad, 4);
}

fn pages_without_a_way_in(files: &Files) -> Vec<String> {
    let linked: BTreeSet<&str> = links(&files["README.md"]).collect();
    let lost = files.keys().filter(|path| path.starts_with(MANUAL) && !linked.contains(path.as_str()));
    lost.map(|path| format!("README.md: its table lacks {path}")).collect()
}

#[test]
fn the_readme_leads_to_every_page_of_the_manual() {
    let bad = [("README.md", "[a](deploy/docs/a.md)"), ("deploy/docs/a.md", ""), ("deploy/docs/b.md", "")];
    hold(pages_without_a_way_in, &bad, 1);
}
