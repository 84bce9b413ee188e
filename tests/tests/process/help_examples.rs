//! Each command of `synod` has an example in its help, and every line of them works. They run as
//! one page of the manual would, in the order of `synod --help`.

use synod_tests::command;

use crate::readmes::{by_hand, run};

/// A second cluster, a stopped one, and a terminal for lines that go on until somebody ends them.
const BEFORE: &str = r#"
set -a -o pipefail
SYNOD_DEADLINE_MS=30s
synod-supervisor up --dev --data-dir new >new.log &
until grep -q ^ready new.log; do kill -0 $!; sleep 0.1; done
cp new/cluster.toml new.toml
synod-supervisor up --dev --data-dir old >old.log &
until grep -q ^ready old.log; do kill -0 $!; sleep 0.1; done
cp old/cluster.toml old.toml
synod put --cluster old.toml greeting hello
kill $!; wait $!
synod put app/colour green
on_a_terminal() {
    LINE=$1 TERM=xterm script -qec 'timeout --foreground 0.7 bash -c "exec $LINE"' /dev/null || [ $? = 124 ]
}
"#;

/// The examples of a command, then those of its subcommands.
fn examples(path: &[&str]) -> Vec<String> {
    let help = String::from_utf8(command("synod").args(path).arg("--help").output().unwrap().stdout).unwrap();
    let section = |heading: &'static str| {
        help.lines().skip_while(move |line| *line != heading).skip(1).take_while(|line| !line.is_empty())
    };
    let mut lines: Vec<String> = section("Examples:").map(String::from).collect();
    let name = format!("synod {}", path.join(" "));
    assert!(lines.iter().any(|line| line.contains(&name)), "`{name}` needs a section in examples.txt");
    for below in section("Commands:").filter_map(|line| line[2..].split(' ').next()) {
        if !["", "help"].contains(&below) {
            lines.extend(examples(&[path, &[below]].concat()));
        }
    }
    lines
}

#[test]
fn every_command_has_examples_that_work() {
    let mut lines = examples(&[]);
    assert!(lines.iter().any(|line| line.contains("role revoke")), "the walk found only {lines:?}");
    for line in lines.iter_mut().filter(|line| line.contains("until Ctrl-")) {
        *line = format!("on_a_terminal '{}'", line.replace('\'', r"'\''"));
    }
    run("help-examples", &format!("{}\n```sh{BEFORE}{}\n```", by_hand(), lines.join("\n")));
}
