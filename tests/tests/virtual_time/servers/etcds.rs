//! Hosts whose servers are started with etcd's flags, and called as etcd's tools would.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Deref;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use synod_protocol::Cluster;
use synod_server::composition::Engine;
use synod_server::like_etcd::MemberConfig;
use synod_server::run_like_etcd;
use tokio::time::timeout;

use super::machine::Machine;
use super::{pace, page, request, until};
use crate::json::{request_text, strip};
use crate::parameters::Engines;
use crate::seeds::folder;

/// How long kubeadm waits for one call.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Longer than a gateway takes for any answer.
const PATIENT: Duration = Duration::from_secs(30);
pub(super) const SEGMENT_BYTES: u64 = 65_536;

pub(super) struct Etcd {
    pub(super) name: String,
    pub(super) machine: Machine,
    pub(super) segment_bytes: Cell<u64>,
    /// Further variables of its next starts.
    pub(super) tuning: Cell<&'static [(&'static str, &'static str)]>,
    pub(super) engine: Engine,
    /// The flags of the last start, beyond its name and addresses.
    flags: RefCell<String>,
}

impl Deref for Etcd {
    type Target = Machine;

    fn deref(&self) -> &Machine {
        &self.machine
    }
}

pub(super) fn hosts<const N: usize>() -> [Etcd; N] {
    hosts_of(if N == 1 { Engines::in_turn() } else { Engines::side_by_side() })
}

/// Hosts for a test that needs particular engines. The memory engine is left to the default
/// setting, with which a learner may move to the disk engine.
pub(super) fn hosts_of<const N: usize>(engines: Engines) -> [Etcd; N] {
    std::array::from_fn(|index| Etcd {
        name: format!("m{}", index + 1),
        machine: Machine::add(),
        segment_bytes: SEGMENT_BYTES.into(),
        tuning: Cell::default(),
        engine: engines.of(index as u16 + 1),
        flags: RefCell::default(),
    })
}

pub(super) fn initial_cluster<'a>(members: impl IntoIterator<Item = &'a Etcd>) -> String {
    let all = members.into_iter().map(|member| format!("{}={}", member.name, member.peer_url()));
    format!("--initial-cluster {}", Vec::from_iter(all).join(","))
}

/// Starts a new cluster, and waits until it serves.
pub(super) async fn found(members: &[Etcd], flags: &str) {
    members.iter().for_each(|member| member.start_new(members, flags));
    for member in members {
        member.ready().await;
    }
}

impl Etcd {
    pub(super) fn peer_url(&self) -> String {
        format!("http://{}:2380", self.host.address())
    }

    pub(super) fn address(&self) -> String {
        format!("{}:2379", self.host.address())
    }

    pub(super) fn directory(&self) -> PathBuf {
        folder().join(&self.name)
    }

    pub(super) fn start_new(&self, members: &[Etcd], flags: &str) {
        self.flags.replace(format!("{} {flags}", initial_cluster(members)));
        self.restart("");
    }

    pub(super) fn join<'a>(&'a self, others: impl IntoIterator<Item = &'a Etcd>) {
        let all = initial_cluster(others.into_iter().chain([self]));
        self.flags.replace(format!("{all} --initial-cluster-state existing"));
        self.restart("");
    }

    /// Gives its next starts the flags of a founder among these members, or of one that joins them.
    pub(super) fn set_cluster(&self, members: &[&Etcd], state: &str) {
        self.flags
            .replace(format!("{} --initial-cluster-state {state}", initial_cluster(members.iter().copied())));
    }

    /// Gives its next starts the same flags about the cluster as `other` has.
    pub(super) fn take_flags_of(&self, other: &Etcd) {
        self.flags.replace(other.flags.borrow().clone());
    }

    /// Kills it if it runs, and starts it with these further flags.
    pub(super) fn restart(&self, more: &str) {
        let line = format!(
            "--name {} --listen-peer-urls {} --listen-client-urls http://{} {} {} {more} --data-dir",
            self.name,
            self.peer_url(),
            self.address(),
            pace::flag(),
            self.flags.borrow()
        );
        let mut arguments = Vec::from_iter(line.split_whitespace().map(String::from));
        arguments.push(self.directory().to_str().unwrap().into());
        let mut variables: BTreeMap<String, String> =
            BTreeMap::from([("SYNOD_SEGMENT_BYTES".into(), self.segment_bytes.get().to_string())]);
        if self.engine == Engine::Disk {
            variables.insert("SYNOD_ENGINE".into(), "disk".into());
        }
        variables.extend(self.tuning.get().iter().map(|(name, value)| (name.to_string(), value.to_string())));
        self.run(|stop| run_like_etcd(MemberConfig::read(&arguments, &variables).unwrap(), stop));
    }

    pub(super) fn wipe(&self) {
        self.kill();
        let _may_be_absent = std::fs::remove_dir_all(self.directory());
    }

    pub(super) async fn ready(&self) {
        until(&format!("{} to be ready", self.name), async || {
            assert_eq!(self.error(), None, "{}", self.name);
            page(&self.address(), "/readyz").await.0 == 200
        })
        .await;
    }

    pub(super) async fn is_healthy(&self) -> bool {
        page(&self.address(), "/health").await.0 == 200
    }

    /// The cluster file that it keeps for the `synod` command.
    pub(super) fn file(&self) -> Cluster {
        Cluster::read(self.directory().join("member/cluster.toml")).unwrap()
    }

    pub(super) fn acceptor_directory(&self) -> PathBuf {
        let record: Value =
            std::fs::read_to_string(self.directory().join("member/member.json")).unwrap().parse().unwrap();
        self.directory().join(format!("member/a{}", record["number"]))
    }

    /// Repeats a change of the members until it succeeds.
    pub(super) async fn insist(&self, call: &str, ask: Value) {
        until(call, async || self.change(call, ask.clone()).await.is_empty()).await;
    }

    /// Adds a voter with an empty directory, and waits until that is ready.
    pub(super) async fn bring_in(&self, new: &Etcd) {
        new.wipe();
        self.insist("add", json!({"peerURLs": [new.peer_url()]})).await;
        new.join([self]);
        new.ready().await;
    }

    /// The answer, or `Null` if none comes in this time.
    pub(super) async fn call_within(&self, time: Duration, token: &str, call: &str, ask: Value) -> Value {
        let (address, path) = (self.address(), format!("/v3/{call}"));
        let answer = timeout(time, request(&address, &path, token, request_text(call, ask))).await;
        let Ok(Some((_, text))) = answer else { return Value::Null };
        let mut answer = text.parse().unwrap();
        strip(&mut answer);
        answer
    }

    pub(super) async fn call(&self, call: &str, ask: Value) -> Value {
        self.call_within(PATIENT + pace::syncs(20), "", call, ask).await
    }

    pub(super) async fn put(&self, key: &str, value: &str) {
        let answer = self.call("kv/put", json!({"key": key, "value": value})).await;
        assert!(answer["header"].is_object(), "{answer}");
    }

    pub(super) async fn get(&self, key: &str) -> Value {
        self.call("kv/range", json!({"key": key})).await["kvs"][0]["value"].clone()
    }

    /// The entries of its list, by their first peer URL.
    pub(super) async fn members(&self) -> BTreeMap<String, Value> {
        by_url(&self.call("cluster/member/list", json!({})).await)
    }

    pub(super) async fn id_of(&self, member: &Etcd) -> Value {
        json!({"ID": self.members().await[&member.peer_url()]["ID"]})
    }

    /// A change of the members. Returns its error's code and text, or an empty text.
    pub(super) async fn change(&self, call: &str, ask: Value) -> String {
        error_of(&self.call(&format!("cluster/member/{call}"), ask).await)
    }
}

pub(super) fn by_url(answer: &Value) -> BTreeMap<String, Value> {
    let members = answer["members"].as_array().into_iter().flatten();
    members.map(|member| (member["peerURLs"][0].as_str().unwrap().into(), member.clone())).collect()
}

pub(super) fn error_of(answer: &Value) -> String {
    match answer["message"].as_str() {
        Some(text) => format!("{} {}", answer["code"], text.trim_start_matches("etcdserver: ")),
        None if answer.is_null() => "no answer".into(),
        None => String::new(),
    }
}
