//! Every shell block of every page works. A block that isn't run has a line above it that says
//! why: `<!-- not run: it takes minutes -->`. One that needs another program names it there:
//! `<!-- needs: etcdctl -->`.
//!
//! The blocks of a page run one after the other, in one shell. Its directory looks like the
//! project's top, but the cluster files have other ports, so that the page's cluster meets no
//! other. If a page links to the cluster that is started by hand, that cluster is started first.

use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use rustix::process::{Pid, Signal, kill_process_group};
use synod_tests::{Block, DEADLINE, bin_dir, new_folder};

const NOT_RUN: &str = "<!-- not run: ";
const NEEDS: &str = "<!-- needs: ";
pub(crate) const README: &str = include_str!("../../../README.md");
const INSTALL: &str = include_str!("../../../deploy/docs/install.md");
const PRODUCTION: &str = include_str!("../../../deploy/docs/production.md");
/// A test of its own runs this page, and checks what its commands print.
const LEARN: &str = include_str!("../../../deploy/docs/learn.md");
/// The link to the cluster that the manual's examples use, and the heading that it leads to.
const BY_HAND: (&str, &str) = ("(install.md#start-a-cluster-by-hand)", "Start a cluster by hand\n");

/// The page whose commands need hosts of their own. `three_hosts.rs` runs them.
pub(crate) const THREE_HOSTS: &str = include_str!("../../../deploy/docs/three-hosts.md");

/// A `cargo` for programs that are built already, and a `git` that clones only the scripts.
const STAND_INS: &[(&str, &str)] = &[
    (
        "bin/cargo",
        r#"case "$*" in
"build --release" | "build --profile quick --manifest-path "*) exit ;;
"build --profile release --manifest-path "*" --workspace "*) to=${5%/*}/target/release && shift 6 ;;
"install --locked --git "*) to=$HOME/bin && shift 4 ;;
*) exit 1 ;;
esac
mkdir -p "$to"
for program; do cp -l "$HOME/target/release/${program#--bin=}" "$to" || exit; done"#,
    ),
    ("bin/git", r#"[ "$1 $2" = "clone $URL" ] && mkdir "$3" && cp -r "$HOME/scripts" "$3""#),
];

/// Whether the block below this line is run.
fn is_run(above: &str) -> bool {
    let Some(needed) = above.strip_prefix(NEEDS) else { return !above.starts_with(NOT_RUN) };
    let program = needed.trim_end_matches(" -->");
    let path = std::env::var_os("PATH").unwrap();
    let is_there = std::env::split_paths(&path).any(|folder| folder.join(program).is_file());
    if !is_there {
        synod_tests::skip(format!("a block needs {program}"));
    }
    is_there
}

/// The shell blocks of a page that must run, and the number of the others.
pub(crate) fn blocks(page: &str) -> (Vec<String>, usize) {
    let (mut run, mut left_out, mut above) = (Vec::new(), 0, "");
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        if line.trim() == "```sh" {
            let block: Vec<&str> = lines.by_ref().take_while(|line| line.trim() != "```").collect();
            if is_run(above.trim()) { run.push(block.join("\n")) } else { left_out += 1 }
        }
        above = line;
    }
    (run, left_out)
}

/// The text with `addresses` in place of the cluster files' own.
fn on_ports(text: &str, addresses: &[String]) -> String {
    // 2379 comes first: a port that was put in, such as 23791, may begin like it.
    let own = [(2378, 1), (7100, 6), (7200, 4), (7300, 3), (7306, 1)];
    let own = own.into_iter().flat_map(|(base, count)| (1..=count).map(move |id| base + id));
    own.zip(addresses)
        .fold(text.to_string(), |text, (port, address)| text.replace(&format!("127.0.0.1:{port}"), address))
}

/// Makes a directory that looks like the project's top.
fn top(name: &str, addresses: &[String]) -> PathBuf {
    let folder = new_folder(name);
    for part in ["bin", "deploy", "scripts", "target"] {
        std::fs::create_dir(folder.join(part)).unwrap();
    }
    let project = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let file = std::fs::read_to_string(project.join("deploy/local.toml")).unwrap();
    std::fs::write(folder.join("deploy/local.toml"), on_ports(&file, addresses)).unwrap();
    for file in [
        "deploy/five-servers.toml",
        "scripts/build.sh",
        "scripts/hosts.sh",
        "scripts/install.sh",
        "scripts/supervisor.sh",
    ] {
        std::fs::copy(project.join(file), folder.join(file)).unwrap();
    }
    symlink(bin_dir(), folder.join("target/release")).unwrap();

    // The README's build. With hard links, the supervisor takes this `target` for its own.
    std::fs::create_dir(folder.join("target/quick")).unwrap();
    std::fs::write(folder.join("target/CACHEDIR.TAG"), "").unwrap();
    for program in
        ["synod", "synod-acceptor", "synod-proposer", "synod-learner", "synod-supervisor", "synod-view"]
    {
        std::fs::hard_link(bin_dir().join(program), folder.join("target/quick").join(program)).unwrap();
    }

    for (path, script) in STAND_INS {
        let path = folder.join(path);
        std::fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).unwrap();
    }
    folder
}

/// Runs the blocks of a page.
pub(crate) fn run(name: &str, page: &str) {
    let (blocks, left_out) = blocks(page);
    println!("{name}: runs {} shell blocks, leaves out {left_out}", blocks.len());
    if blocks.is_empty() {
        return;
    }
    let ports = Block::claim();
    let addresses: Vec<String> = ports.addresses().collect();
    let folder = top(name, &addresses);
    let script = on_ports(&blocks.join("\n"), &addresses);
    std::fs::write(folder.join("page.sh"), format!("set -eux\n{script}\n")).unwrap();
    let log = std::fs::File::create(folder.join("page.log")).unwrap();
    let mut shell = Command::new("timeout");
    shell.arg((10 * DEADLINE).as_secs().to_string()).args(["bash", "page.sh"]);
    for (variable, _) in std::env::vars_os()
        .filter(|(name, _)| name.to_string_lossy().starts_with("SYNOD_") && name != "SYNOD_MUTANT")
    {
        shell.env_remove(variable);
    }
    let path = format!("{}:{}", folder.join("bin").display(), std::env::var("PATH").unwrap());
    shell.env("HOME", &folder).env_remove("XDG_DATA_HOME").env_remove("XDG_STATE_HOME");
    shell.env_remove("CARGO_INSTALL_ROOT").env("CARGO_HOME", &folder);
    // By default, etcdctl allows 2 s for a login. Beside other tests, hashing may take longer.
    shell.envs([("ETCDCTL_DIAL_TIMEOUT", "30s"), ("ETCDCTL_COMMAND_TIMEOUT", "30s")]);
    shell.env("PATH", path).env_remove("CARGO_TARGET_DIR").current_dir(&folder).process_group(0);
    let mut shell = shell.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
    let ended = shell.wait().unwrap();
    // Stop everything that the page has started and left running.
    let group = Pid::from_raw(shell.id() as i32).unwrap();
    let _all_gone = kill_process_group(group, Signal::KILL);
    stop_detached_supervisors(&folder);
    let printed = std::fs::read_to_string(folder.join("page.log")).unwrap();
    assert!(ended.success(), "{name}: {ended}; in {}:\n{printed}", folder.display());
    // A supervisor's daemons may still write while they end.
    let _left = std::fs::remove_dir_all(folder);
}

/// A detached supervisor has left the shell's process group, so its socket must lead to it.
fn stop_detached_supervisors(folder: &Path) {
    if folder.join("supervisor.sock").exists() && folder.join("logs/supervisor.log").exists() {
        synod_tests::command("synod-supervisor").args(["down", "--data-dir"]).arg(folder).output().unwrap();
    }
    let entries = folder.read_dir().into_iter().flatten().flatten();
    for entry in entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
        stop_detached_supervisors(&entry.path());
    }
}

/// The pages in and below `folder`, without build output and version control.
fn pages(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap().map(Result::unwrap) {
        let name = entry.file_name().into_string().unwrap();
        if name.ends_with(".md") {
            found.push(entry.path());
        } else if entry.file_type().unwrap().is_dir() && !name.starts_with("target") && name != ".git" {
            found.extend(pages(&entry.path()));
        }
    }
    found.sort();
    found
}

/// The section of the manual that starts a cluster by hand.
pub(crate) fn by_hand() -> &'static str {
    INSTALL.split("\n## ").find(|section| section.starts_with(BY_HAND.1)).unwrap()
}

/// Runs the README's path from nothing to a stored key outside a checkout. `first` installs the
/// programs.
pub(crate) fn from_nothing(name: &str, first: &str) {
    // While one of its usual ports is taken, `up` draws all of them, and so meets no other cluster.
    static TAKEN: OnceLock<Option<TcpListener>> = OnceLock::new();
    TAKEN.get_or_init(|| TcpListener::bind("127.0.0.1:7303").ok());
    let [_, up, put, get] = installed()[..] else { panic!("the README has other than four commands") };
    let ready = "grep -q ^ready: up.log";
    let checks = "[ $(synod get greeting) = hello ]\nsynod-supervisor down | grep 'is stopped'";
    let before =
        "mkdir elsewhere; cd elsewhere; exec >up.log; export URL=file:///synod SYNOD_DEADLINE_MS=30s";
    run(name, &["```sh", before, first, up, ready, put, get, checks, "```"].join("\n"));
}

/// The README's commands for a reader without a clone.
fn installed() -> Vec<&'static str> {
    let lines = README.lines().skip_while(|line| !line.starts_with("git clone"));
    lines.take_while(|line| *line != "```").collect()
}

#[test]
fn four_commands_lead_from_nothing_to_a_stored_key() {
    from_nothing("readme-installed", installed()[0]);
}

#[test]
fn cargo_install_leads_to_a_stored_key_too() {
    let line = PRODUCTION.lines().find(|line| line.starts_with("cargo install")).expect("the page has it");
    from_nothing("readme-cargo-install", line);
}

#[test]
fn in_a_clone_commands_find_the_supervisor_only_while_it_runs() {
    let page = r#"```sh
        PATH=$PWD/target/quick:$PATH
        scripts/supervisor.sh up --quick >up.log &
        until grep -q ^ready: up.log; do kill -0 $!; sleep 0.1; done
        synod put greeting hello --deadline-ms 30s
        printf '#!/bin/sh\nexit 1' >bin/cargo
        (cd deploy; ../scripts/supervisor.sh kill a1) | grep '4 of 5 acceptors'
        kill $!; wait $!
        synod get greeting 2>&1 | grep 'by hand.*same --data-dir.*start it with.*up --cluster .*deploy/local.toml --data-dir'
        synod put a b --cluster deploy/local.toml --deadline-ms 1s >said 2>&1 && exit 1
        grep '^warning: the local cluster .* is stopped' said
        [ "$(grep -c ^hint: said)" = 1 ]
        grep -x 'synod: .*the request timed out and had no effect' said
        scripts/supervisor.sh chaos 2>&1 | grep 'many minutes.*--quick'
    ```"#;
    run("readme-clone", page);
}

#[test]
fn every_page_does_what_it_says() {
    let project = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let pages = pages(project);
    assert!(pages.len() > 10, "the walk found only {pages:?}");
    for path in pages {
        let page = std::fs::read_to_string(&path).unwrap();
        if page == THREE_HOSTS || page == LEARN {
            continue;
        }
        let first = if page.contains(BY_HAND.0) { by_hand() } else { "" };
        let name = path.strip_prefix(project).unwrap().to_str().unwrap().replace('/', "-");
        run(&name, &format!("{first}\n{page}"));
    }
}

#[test]
fn only_the_majority_of_a_partition_serves_its_clients() {
    let before = r#"```sh
        PATH=$PWD/target/quick:$PATH
        exec >printed
    ```"#;
    let checks = r#"```sh
        cat printed >&2
        tr -d '\n' <printed | grep -E 'no writeno readtea.*healed.*(coffeecoffee|water)cluster'
    ```"#;
    run("learn", &[before, LEARN, checks].join("\n"));
}

#[test]
fn the_runbook_for_a_mistaken_delete_brings_the_keys_back() {
    let page = include_str!("../../../deploy/docs/runbooks.md");
    let runbook = page.split("\n## ").find(|section| section.starts_with("Undo a mistaken delete")).unwrap();
    let checks = r#"```sh
        [ "$(synod get app/colour) $(synod get app/size)" = 'green large' ]
        synod log app/colour | grep '^4.*delete$'

        # The import leaves a key attached to its lease, and newer keys alone.
        lease=$(synod lease grant 10m)
        synod put --lease "$lease" app/owner me
        good=$(synod log app/owner | cut -f 1)
        synod put app/newer kept
        synod list app/ --at "etcd:$((good + 1))" --output json | synod import
        synod lease revoke "$lease"
        [ "$(synod list app/ --keys | xargs)" = 'app/colour app/newer app/size' ]

        # After a compaction, only a backup has the keys.
        synod backup monday.backup
        synod delete --prefix app/
        synod compact "$(synod log app/newer --limit 1 | cut -f 1)"
        synod list app/ --at "$good" 2>&1 | grep 'that revision is too old'
        synod list app/ --backup monday.backup --output json | synod import
        [ "$(synod list app/ --count)" = 3 ]
    ```"#;
    run("mistaken-delete", &[by_hand(), runbook, checks].join("\n"));
}

/// These commands need networks of their own, which not every system lets a user make.
#[test]
fn its_three_commands_lead_to_five_hosts() {
    let from = PRODUCTION.find("<!-- not run: it needs networks").expect("the page still has them");
    let (_, block) = PRODUCTION[from..].split_once("```sh\n").expect("a block begins there");
    let (commands, _) = block.split_once("```").expect("it ends");
    let can = Command::new("unshare").args(["--user", "--map-root-user", "--net", "true"]).status();
    if !can.is_ok_and(|ended| ended.success()) {
        synod_tests::skip("this system lets no user make network namespaces");
        return;
    }
    // Instead of a shell. Strangers may ask a process whether it lives, but not for its numbers.
    let there = "bash -euc 'synod put greeting hello
        curl -sf http://s1.example:7101/livez
        test $(curl -s -o answer -w %{http_code} http://s1.example:7101/metrics) = 403'";
    run("readme-hosts", &format!("```sh\n{} {there}\n```", commands.trim_end()));
}
