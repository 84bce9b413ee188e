//! The example of two sites and a witness: what may be lost, where the leader is, and handovers.

use std::collections::BTreeSet;

use futures::future::join_all;
use rustix::process::Signal;
use synod_client::{Client, Options};
use synod_protocol::{Cluster, NodeId, ProposerId};
use synod_tests::{DEADLINE, Daemons, command};

use crate::gateway::program::Gateway;

const EXAMPLE: &str = include_str!("../../../deploy/two-sites.toml");

/// The example's cluster on loopback, started but not formed.
fn example() -> Daemons {
    let example = Cluster::parse(EXAMPLE, &[]).unwrap();
    let mut daemons = Daemons::prepare("two-sites", (5, 4, 4), "");
    let is_kept = |line: &&str| !["name", "tls", "gateways"].iter().any(|key| line.starts_with(key));
    let mut text = EXAMPLE.lines().filter(is_kept).collect::<Vec<_>>().join("\n");
    for (node, address) in example.nodes() {
        text = text.replace(address, daemons.cluster.address(node).unwrap());
    }
    let text = format!("name = \"two-sites\"\n{text}\n[tuning]\nsegment_bytes = 1048576\n");
    std::fs::write(&daemons.file, &text).unwrap();
    daemons.cluster = Cluster::parse(&text, &[]).unwrap();
    daemons.start_all();
    daemons
}

fn members(daemons: &Daemons, site: &str) -> Vec<NodeId> {
    let placement = Cluster::parse(EXAMPLE, &[]).unwrap().settings.placement;
    daemons.nodes().into_iter().filter(|node| placement.site(*node).unwrap().to_string() == site).collect()
}

/// Runs `synod`, checks its exit code, and returns all that it has printed.
fn synod(daemons: &Daemons, line: &str, code: i32) -> String {
    let mut synod = command("synod");
    synod.arg("--cluster").arg(&daemons.file).env("SYNOD_DEADLINE_MS", "30s").args(line.split(' '));
    let output = synod.output().unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{line}: {printed}");
    printed
}

fn signal(daemons: &Daemons, nodes: &[NodeId], signal: Signal) {
    let pids = daemons.pids();
    nodes.iter().for_each(|node| synod_tests::signal(pids[node], signal));
}

async fn wait_for_leader_among(daemons: &Daemons, ids: &[u16]) -> ProposerId {
    let is_wanted =
        async |daemons: &Daemons| Some(daemons.leader().await?.0).filter(|it| ids.contains(&it.0));
    daemons.wait_for(&format!("one of the proposers {ids:?} to lead"), is_wanted).await
}

/// Writes a key, and reads all that were written so far.
async fn write_and_read_all(client: &Client, keys: &mut BTreeSet<String>, key: String) {
    client.put(key.clone(), "v").await.unwrap();
    keys.insert(key);
    for (key, found) in keys.iter().zip(join_all(keys.iter().map(|key| client.get(key.clone()))).await) {
        assert!(found.unwrap().value.is_some(), "{key} is lost");
    }
}

#[tokio::test]
async fn s8_either_site_or_the_witness_may_be_cut_off_or_destroyed() {
    let mut daemons = example();
    let all = "any one of east, west, witness may be lost";
    assert!(synod(&daemons, "admin form", 0).contains(all));
    let client = daemons.client();
    let says = async |daemons: &Daemons, text: &str| {
        daemons.wait_for(text, async |it| synod(it, "status", 0).contains(text).then_some(())).await;
    };
    let mut keys = BTreeSet::new();
    for site in ["witness", "west", "east"] {
        write_and_read_all(&client, &mut keys, format!("before {site}")).await;
        says(&daemons, all).await;
        // To the others, a process that is stopped looks like one behind a partition.
        let nodes = members(&daemons, site);
        signal(&daemons, &nodes, Signal::STOP);
        write_and_read_all(&client, &mut keys, format!("{site} is cut off")).await;
        nodes.iter().for_each(|node| daemons.kill(*node));
        write_and_read_all(&client, &mut keys, format!("{site} is down")).await;
        says(&daemons, &format!("sites      {site} may be lost; not ")).await;
        if site != "east" {
            nodes.iter().for_each(|node| daemons.start(*node));
        }
    }

    // The east has lost its disks. Once they are replaced, it takes the lead back.
    let leader = wait_for_leader_among(&daemons, &[3, 4]).await;
    for node in members(&daemons, "east") {
        let _proposers_have_none = std::fs::remove_dir_all(daemons.data_dir(node));
        daemons.start(node);
    }
    assert!(synod(&daemons, "admin change --replace a1,a2", 0).contains(all));
    assert_ne!(wait_for_leader_among(&daemons, &[1, 2]).await, leader);
    write_and_read_all(&client, &mut keys, "the east is back".into()).await;
    let has_metric = async |daemons: &Daemons| {
        let (_, page) = crate::http::get(daemons, daemons.leader().await?.0.into(), "/metrics").await;
        page.contains("synod_site_may_be_lost{site=\"east\"} 1").then_some(())
    };
    daemons.wait_for("the leader's metric", has_metric).await;
}

#[tokio::test]
async fn the_lead_moves_on_request_and_no_call_fails_and_edits_outlast_a_restart_of_all() {
    let mut daemons = Daemons::formed("handover", (3, 3, 1)).await;
    let client = daemons.client();
    let (stop, mut stopped) = tokio::sync::oneshot::channel::<()>();
    let writes = std::thread::spawn({
        let cluster = daemons.cluster.clone();
        move || {
            tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
                let (client, mut count) = (Client::connect(cluster, Options { deadline: DEADLINE }), 0u64);
                while stopped.try_recv() == Err(tokio::sync::oneshot::error::TryRecvError::Empty) {
                    count += 1;
                    client.put("count", count.to_string()).await.unwrap();
                }
                count
            })
        }
    });
    for id in [1, 2, 3] {
        synod(&daemons, &format!("admin move-leader p{id}"), 0);
    }
    assert!(synod(&daemons, "admin move-leader", 0).contains("has taken over"));
    assert!(synod(&daemons, "admin move-leader p9", 2).contains("no proposer p9"));
    assert!(synod(&daemons, "admin place a1 --priority 1", 2).contains("only proposers"));

    // etcd's MoveLeader moves the lead, and all gateways then name its target.
    let gateways = [(); 2].map(|()| Gateway::start(&daemons.file));
    let call = |gateway: &Gateway, path: &str, body: String| {
        let url = format!("http://{}/v3/maintenance/{path}", gateway.address());
        let reply =
            std::process::Command::new("curl").args(["-s", "--noproxy", "*", "-d", &body, &url]).output();
        serde_json::from_slice::<serde_json::Value>(&reply.unwrap().stdout).unwrap()
    };
    let status = |gateway| call(gateway, "status", "{}".into());
    let transfer =
        |id: &serde_json::Value| call(&gateways[0], "transfer-leadership", format!("{{\"targetID\": {id}}}"));
    assert!(transfer(&"7".into()).to_string().contains("bad leader transferee"));
    let ballot = daemons.wait_for_leader().await.1;
    for target in [&gateways[0], &gateways[1], &gateways[0]] {
        let id = status(target)["header"]["member_id"].clone();
        let is_named = async |_: &Daemons| {
            transfer(&id);
            gateways.iter().all(|gateway| status(gateway)["leader"] == id).then_some(())
        };
        daemons.wait_for("all gateways to name the target", is_named).await;
    }
    assert!(daemons.wait_for_leader().await.1 > ballot);

    // A leader that is stopped hands over first. It may know no candidate yet, or not be heard.
    let takeovers = |daemons: &Daemons| {
        (1..=3).map(|id| daemons.log(ProposerId(id)).matches("taking over the leadership").count()).sum()
    };
    let (before, deadline): (usize, _) = (takeovers(&daemons), std::time::Instant::now() + DEADLINE);
    while takeovers(&daemons) == before {
        assert!(std::time::Instant::now() < deadline, "no leader that is stopped hands over");
        let leader = daemons.wait_for_leader().await.0;
        tokio::time::sleep(std::time::Duration::from_millis(300)).await;
        signal(&daemons, &[leader.into()], Signal::TERM);
        assert_eq!(daemons.ended(leader).await.0, Some(0));
        daemons.start(leader);
    }
    drop((stop, gateways));
    let count = writes.join().unwrap();
    assert_eq!(client.get("count").await.unwrap().value.unwrap(), count.to_string());

    assert!(
        synod(&daemons, "admin place a1,a2,a3,p1,p2,p3,l1 --site one", 0)
            .contains("warning: no site may be lost")
    );
    synod(&daemons, "admin place p2 --priority 4", 0);
    daemons.kill_all();
    daemons.start_all();
    wait_for_leader_among(&daemons, &[2]).await;
    let file = synod(&daemons, "admin members --toml", 0);
    assert_eq!(
        (file.matches("site = \"one\"").count(), file.matches("priority = 4").count()),
        (7, 1),
        "{file}"
    );
}

#[tokio::test]
async fn names_with_invisible_marks_are_accepted_and_printed_escaped() {
    let mut daemons = Daemons::prepare("marked-names", (1, 1, 1), "");
    let text = std::fs::read_to_string(&daemons.file).unwrap();
    let text = text.replace("process-test", "one\u{2066}name");
    let text = text.replace("[[acceptors]]", "[[acceptors]]\nsite = \"east\u{202e}tsew\"");
    std::fs::write(&daemons.file, &text).unwrap();
    daemons.cluster = Cluster::parse(&text, &[]).unwrap();
    daemons.start_all();
    let mut printed = String::new();
    for (line, shown) in [
        ("admin form", r"east\u{202e}tsew"),
        ("admin place l1 --site a\u{200b}b", r"a\u{200b}b"),
        ("admin place", r"east\u{202e}tsew"),
        ("put key value", ""),
        ("status", r"one\u{2066}name"),
        ("status", r"east\u{202e}tsew"),
        ("status --output json", r"east\u202etsew"),
    ] {
        let output = synod(&daemons, line, 0);
        assert!(output.contains(shown), "{line}: {output}");
        printed += &output;
    }
    printed += &daemons.log(ProposerId(1));
    assert!(!printed.contains(['\u{2066}', '\u{202e}', '\u{200b}']), "{printed:?}");
}
