//! The cluster files that ship can be parsed, describe the clusters that they claim to, and show
//! the true defaults.

#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

use std::collections::BTreeSet;
use std::path::Path;

use synod_protocol::cluster::Limits;
use synod_protocol::tuning::Tuning;
use synod_protocol::{Cluster, NodeId};

/// The settings outside `[tuning]`.
const OTHER_KEYS: &str =
    "name members tls gateways gateway_tls phase1 phase2 key_bytes value_bytes session_window sessions";

fn text(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy").join(name);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn sizes(cluster: &Cluster) -> (usize, usize, usize) {
    (cluster.acceptors.len(), cluster.proposers.len(), cluster.learners.len())
}

#[test]
fn the_local_cluster_is_on_loopback() {
    let cluster = Cluster::parse(&text("local.toml"), &[]).unwrap();
    assert_eq!((cluster.name.as_str(), sizes(&cluster)), ("local", (5, 3, 3)));
    assert!(cluster.nodes().all(|(_, address)| address.starts_with("127.0.0.1:7")));
    assert_eq!(cluster.quorums.failures_survived(), 2);
}

#[test]
fn the_local_file_shows_every_setting_with_its_default() {
    let text = text("local.toml");
    let shown = |line: &str| {
        line.starts_with("# [") || line.starts_with("# ") && line.contains(" = ") && !line.contains("set ")
    };
    let uncommented: Vec<_> =
        text.lines().map(|line| if shown(line) { line.trim_start_matches("# ") } else { line }).collect();
    let uncommented = uncommented.join("\n");
    let cluster = Cluster::parse(&uncommented, &[]).unwrap();
    let plain = Cluster::parse(&text, &[]).unwrap();
    let limits = Limits { value_bytes: 3 << 19, ..Limits::default() };
    assert_eq!((cluster.limits, &cluster.tuning), (limits, &Tuning::default()));
    assert_eq!(cluster.limits_hash(), plain.limits_hash());
    for (key, _, _) in Tuning::KEYS {
        assert!(uncommented.lines().any(|line| line.starts_with(&format!("{key} = "))), "{key} isn't shown");
    }
    for key in OTHER_KEYS.split(' ') {
        assert!(uncommented.lines().any(|line| line.starts_with(&format!("{key} = "))), "{key} isn't shown");
    }
}

/// A number as the manual writes it: `250`, `5,000` or `64 MiB`.
fn number(text: &str) -> u64 {
    let (digits, unit) = text.split_once(' ').unwrap_or((text, ""));
    let power = ["", "KiB", "MiB", "GiB"].iter().position(|known| *known == unit).unwrap();
    digits.replace(',', "").parse::<u64>().unwrap() << (10 * power)
}

#[test]
fn the_manual_explains_every_setting_with_its_default() {
    let page = text("docs/settings.md");
    for (key, default, _) in Tuning::KEYS {
        let row = page.lines().find(|line| line.starts_with(&format!("| `{key}` | ")));
        assert_eq!(row.and_then(|row| row.split(" | ").nth(1)).map(number), Some(*default), "{key}");
    }
    for key in OTHER_KEYS.split(' ') {
        assert!(page.contains(&format!("| `{key}` | ")), "{key} isn't explained");
    }
}

#[test]
fn the_examples_take_etcds_values() {
    assert_eq!(Limits::default().value_bytes, 1 << 20, "clusters were formed from files without limits");
    for file in [
        "local.toml",
        "three-hosts.toml",
        "three-servers.toml",
        "compose/cluster.toml",
        "two-sites.toml",
        "five-servers.toml",
        "kubernetes/cluster.toml",
    ] {
        let limits = Limits { value_bytes: 3 << 19, ..Limits::default() };
        assert_eq!(Cluster::parse(&text(file), &[]).unwrap().limits, limits, "{file}");
    }
}

#[test]
fn each_of_the_five_servers_has_one_of_each() {
    let cluster = Cluster::parse(&text("five-servers.toml"), &[]).unwrap();
    assert_eq!(sizes(&cluster), (5, 5, 5));
    for number in 1..=5 {
        let host = format!("s{number}.example:");
        let here: BTreeSet<_> =
            cluster.nodes().filter(|(_, address)| address.starts_with(&host)).map(|(node, _)| node).collect();
        let kinds: Vec<_> = here.iter().map(NodeId::to_string).collect();
        assert_eq!(kinds, [format!("a{number}"), format!("p{number}"), format!("l{number}")], "{host}");
    }
}
