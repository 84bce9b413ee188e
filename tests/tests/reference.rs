//! The manual's reference tables agree with the code, in both directions: flags and commands with
//! `--help`, errors with their enums, and metrics with the scrape of a server.

#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use synod_server::like_etcd::flag_table;
use synod_supervisor::local_cluster::OwnedProcess;
use synod_tests::{Block, DEADLINE, command, new_folder};

/// What a table or the code says, with one string for each flag, error or metric.
type Entries = BTreeSet<String>;

fn read(path: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)).unwrap()
}

/// The text from this heading to the next one of any level.
fn section<'a>(page: &'a str, heading: &str) -> &'a str {
    let (_, rest) = page.split_once(&format!("# {heading}\n")).expect(heading);
    rest.split("\n#").next().unwrap()
}

/// The cells of each row, in all tables whose first column has this title.
fn rows<'a>(text: &'a str, title: &str) -> Vec<Vec<&'a str>> {
    let tables = text.split("\n\n").map(str::trim).filter(|it| it.starts_with(&format!("| {title} |")));
    let lines = tables.flat_map(|table| table.lines().skip(2));
    lines.map(|line| line.split('|').skip(1).map(str::trim).collect()).collect()
}

/// The first word of each code span: `--id` for `--id N`, and `Refused` for `Refused(refusal)`.
fn names(cell: &str) -> impl Iterator<Item = &str> {
    cell.split('`').skip(1).step_by(2).map(|span| span.split([' ', '(']).next().unwrap())
}

fn first_column(text: &str, title: &str) -> Entries {
    rows(text, title).iter().flat_map(|row| names(row[0])).map(String::from).collect()
}

#[track_caller]
fn assert_same(what: &str, manual: &Entries, code: &Entries) {
    assert!(!code.is_empty(), "{what}: nothing was found in the code");
    let (missing, stale) = (code - manual, manual - code);
    assert!(manual == code, "{what}: the manual lacks {missing:?}, and the code lacks {stale:?}");
}

fn help(command_line: &str) -> String {
    let mut words = command_line.split(' ');
    let output = command(words.next().unwrap()).args(words).arg("--help").output().unwrap();
    assert!(output.status.success(), "{command_line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Each flag of a command, with its variable and its default, unless that is described in words.
fn flags_in_help(command_line: &str) -> Entries {
    // A flag's text goes on in the lines that are indented further than flags are.
    let help = help(command_line).replace("\n\n", "\n").replace("\n       ", " ");
    let entry = |line: &str| {
        let line = Vec::from_iter(line.split_whitespace()).join(" ");
        let flag = line.split(' ').find(|word| word.starts_with("--"))?;
        let between = |start: &str, end: char| line.split_once(start)?.1.split(end).next();
        let variable = between("[env: ", '=').unwrap_or_default();
        let default = between("[default: ", ']').filter(|it| !it.contains(' ')).unwrap_or_default();
        (!["--help", "--version"].contains(&flag)).then(|| format!("{flag} {variable} {default}"))
    };
    let is_flag = |line: &&str| line.starts_with(' ') && line.trim_start().starts_with('-');
    help.lines().filter(is_flag).filter_map(entry).collect()
}

#[test]
fn flags_have_the_variables_and_defaults_of_the_programs() {
    let page = read("deploy/docs/command.md");
    let entry = |row: Vec<&str>| {
        let default = if row[2].starts_with('`') { row[2].trim_matches('`') } else { "" };
        format!("{} {} {default}", names(row[0]).next().unwrap(), row[1].trim_matches('`'))
    };
    let table = |name: &&str| rows(section(&page, &format!("{name} flags")), "flag");

    let cases: [(&[&str], &[&str]); 5] = [
        (&["synod"], &["synod"]),
        (&["synod", "synod archive"], &["synod", "synod archive"]),
        (&["synod-server"], &["synod-server", "Process", "etcd API"]),
        (&["synod-gateway"], &["synod-gateway", "etcd API"]),
        (&["synod-acceptor", "synod-proposer", "synod-learner"], &["Daemon", "Process"]),
    ];
    for (programs, tables) in cases {
        let manual = tables.iter().chain(&["Connection"]).flat_map(table).map(entry).collect();
        let code = programs.iter().copied().flat_map(flags_in_help).collect();
        assert_same(&format!("command.md, flags of {programs:?}"), &manual, &code);
    }
}

#[test]
fn commands_are_those_of_the_programs() {
    let page = read("deploy/docs/command.md");
    for (program, heading) in [
        ("synod", "Commands"),
        ("synod admin", "Administration commands"),
        ("synod-supervisor", "The supervisor"),
    ] {
        let help = help(program);
        let lines = help.split_once("Commands:\n").unwrap().1.lines().take_while(|line| !line.is_empty());
        let words = lines.filter_map(|line| line[2..].split(' ').next());
        let code = words.filter(|word| !["", "help"].contains(word)).map(String::from).collect();
        let manual = first_column(section(&page, heading), "command");
        assert_same(&format!("command.md, {heading}"), &manual, &code);
    }
}

/// The descriptions aren't compared, because the manual's are longer.
#[test]
fn etcds_flags_have_the_types_and_treatments_of_the_parser() {
    let (page, table) = (read("deploy/docs/etcd-flags.md"), flag_table::as_markdown());
    let flags = |text: &str| -> Entries {
        rows(text, "flag").iter().flat_map(|row| row[0].split(", ")).map(String::from).collect()
    };
    assert_same("etcd-flags.md", &flags(&page), &flags(&table));

    for (heading, treatment) in [
        ("Supported flags", "Supported"),
        ("Rejected flags", "Rejected"),
        ("Flags that are ignored with a warning", "Ignored with a warning"),
        ("Flags that don't apply to Synod", "Not applicable to Synod"),
    ] {
        let chapter = page.split("\n## ").find(|it| it.starts_with(heading)).expect(heading);
        assert_same(heading, &flags(chapter), &flags(section(&table, treatment)));
    }
}

#[test]
fn errors_are_the_variants_of_their_enums() {
    let page = read("deploy/docs/client.md");
    for (name, file) in [
        ("CallError", "client/src/outcome.rs"),
        ("Failure", "client/src/outcome.rs"),
        ("Error", "client/src/error.rs"),
        ("RecipeError", "client/src/recipe_error.rs"),
        ("ConnectError", "client/src/connect_error.rs"),
        ("Refusal", "protocol/src/command/refusal.rs"),
    ] {
        let mut code = Entries::new();
        for item in syn::parse_file(&read(&format!("crates/{file}"))).unwrap().items {
            if let syn::Item::Enum(item) = item
                && item.ident == name
            {
                code.extend(item.variants.iter().map(|variant| variant.ident.to_string()));
            }
        }
        assert_same(&format!("client.md, {name}"), &first_column(&page, &format!("`{name}`")), &code);
    }
}

/// The name and type of each metric. Empty if the gateway doesn't serve yet.
fn scrape(gateway: &str) -> Entries {
    let agent = ureq::Agent::config_builder().proxy(None).timeout_global(Some(DEADLINE)).build().new_agent();

    // The histogram of calls is exported only after a call.
    let put = agent.post(format!("http://{gateway}/v3/kv/put")).send(r#"{"key":"YQ=="}"#);
    let response = put.and_then(|_| agent.get(format!("http://{gateway}/metrics")).call());
    let text = response.and_then(|mut it| it.body_mut().read_to_string()).unwrap_or_default();
    text.lines().filter_map(|line| line.strip_prefix("# TYPE ")).map(String::from).collect()
}

#[test]
fn metrics_have_the_names_and_types_that_a_server_exports() {
    let mut manual = Entries::new();
    for row in rows(&read("deploy/docs/metrics.md"), "metric") {
        manual.extend(names(row[0]).map(|name| format!("{name} {}", row[1])));
    }

    let (ports, folder) = (Block::claim(), new_folder("reference-metrics"));
    let addresses = Vec::from_iter(ports.addresses());
    let mut server = command("synod-server");
    server.args(["--listen", &addresses[0], "--gateway", &addresses[1], "--log", "error", "--lifeline"]);
    let server = OwnedProcess::spawn(server.arg("--data-dir").arg(&folder).stdin(Stdio::piped())).unwrap();

    // This server has no certificate. Some other metrics appear a moment after the start.
    let mut exported = Entries::from(["synod_certificate_end_seconds gauge".to_string()]);
    let began = Instant::now();
    while !exported.is_superset(&manual) && began.elapsed() < DEADLINE {
        std::thread::sleep(Duration::from_millis(100));
        exported.extend(scrape(&addresses[1]));
    }

    drop(server);
    std::fs::remove_dir_all(folder).unwrap();
    assert_same("metrics.md", &manual, &exported);
}
