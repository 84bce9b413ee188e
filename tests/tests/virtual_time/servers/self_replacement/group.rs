//! Servers with `heal_after`, from a cluster file or in etcd mode, behind one interface.

use std::cell::Cell;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;
use synod_admin::membership::{Edit, MemberAddress, discover, reconfigure};
use synod_client::{Client, Options};
use synod_link::host;
use synod_protocol::cluster::{Protection, tables};
use synod_protocol::{AcceptorId, Cluster, ClusterVersion, DiskId, NodeId};
use synod_server::from_file::ServerPlan;
use tokio::time::sleep;

use crate::parameters::Engines;
use crate::servers::etcds::{Etcd, hosts_of};
use crate::servers::machine::{index_of, role_plan, roles_of, server_plan};
use crate::servers::until;

pub(super) const HEAL_AFTER: Duration = Duration::from_secs(3);
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
/// The index of a host that is never a member.
pub(super) const SPARE: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Mode {
    File,
    Etcd,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Loss {
    Corrupt,
    CorruptWithLearner,
    Acceptor,
    Everything,
}

/// Members are named by their indices, which are one less than the ids of their roles.
pub(super) struct Group {
    pub(super) mode: Mode,
    pub(super) count: usize,
    /// Both modes use their hosts and directories.
    pub(super) members: [Etcd; SPARE + 1],
    founders: usize,
    heal_after: String,
    /// The cluster file's text before its members.
    head: String,
    file: Cluster,
    writes: Cell<u32>,
}

pub(super) fn acceptor(index: usize) -> AcceptorId {
    AcceptorId(index as u16 + 1)
}

pub(super) fn roles(index: usize) -> [NodeId; 3] {
    roles_of(acceptor(index).0)
}

fn peer_address(member: &Etcd) -> String {
    format!("{}:2380", member.host.address())
}

fn cluster_file(head: &str, members: &[Etcd]) -> Cluster {
    let size = members.len() as u16;
    let text = format!("{head}{}", tables((size, size, size), |node| peer_address(&members[index_of(node)])));
    Cluster { protection: Protection::Insecure, ..Cluster::parse(&text, &[]).unwrap() }
}

impl Group {
    /// Hosts for a cluster of `count` founders. Nothing runs yet.
    pub(super) fn new(
        mode: Mode,
        count: usize,
        version: ClusterVersion,
        heal_after: Option<Duration>,
    ) -> Group {
        let members = hosts_of(Engines::Memory);
        let heal_after = heal_after.map_or("off".into(), |time| format!("{time:?}"));
        let head = format!(
            "name = 'x'\n[settings]\nheal_after = '{heal_after}'\ninitial_cluster_version = {version}\n\
             [tuning]\nsegment_bytes = 65536\n"
        );
        let file = cluster_file(&head, &members[..count]);
        Group { mode, count, founders: count, members, heal_after, head, file, writes: 0.into() }
    }

    /// Forms the cluster. Later starts of the founders get this `--initial-cluster-state`.
    pub(super) async fn found(&mut self, state: &str) {
        let founders = Vec::from_iter(&self.members[..self.count]);
        for index in 0..self.count {
            self.members[index].set_cluster(&founders, "new");
            self.start(index);
        }
        self.until_healthy().await;

        founders.iter().for_each(|member| member.set_cluster(&founders, state));
        if self.mode == Mode::Etcd {
            self.file = self.members[0].file();
        }
    }

    pub(super) async fn form(mode: Mode, count: usize, version: ClusterVersion) -> Group {
        let mut group = Group::new(mode, count, version, Some(HEAL_AFTER));
        // The flags that have formed the cluster often stay.
        group.found(if host::random() { "existing" } else { "new" }).await;
        group.write().await;
        sleep(Duration::from_millis(1_500)).await;
        group
    }

    /// Adds a member. The earlier members keep their configuration.
    pub(super) async fn grow(&mut self) {
        let index = self.count;
        self.count += 1;
        let new = &self.members[index];

        if self.mode == Mode::Etcd {
            self.members[0].insist("add", json!({"peerURLs": [new.peer_url()]})).await;
            new.set_cluster(&Vec::from_iter(&self.members[..self.count]), "existing");
            self.start(index);
        } else {
            self.start(index);
            let add = roles(index).map(|node| MemberAddress { node, address: peer_address(new) });
            let edit = Edit { add: add.into(), survive: Some(0), ..Edit::default() };
            reconfigure(&self.file, &edit, TIMEOUT, |_| {}).await.unwrap();
        }
        self.until_healthy().await;
    }

    /// The code with which the member has failed, if it has.
    pub(super) fn exit_code(&self, index: usize) -> Option<u8> {
        self.members[index].exit_code()
    }

    pub(super) fn file(&self) -> &Cluster {
        &self.file
    }

    pub(super) fn start(&self, index: usize) {
        self.start_as(index, index);
    }

    /// Starts the host `index` with the configuration of the member `identity`.
    pub(super) fn start_as(&self, index: usize, identity: usize) {
        let member = &self.members[index];
        if self.mode == Mode::Etcd {
            let Etcd { name, .. } = &self.members[identity];
            let url = self.members[identity].peer_url();
            if index != identity {
                member.take_flags_of(&self.members[identity]);
            }
            return member.restart(&format!(
                "--heal-after {} --name {name} --initial-advertise-peer-urls {url}",
                self.heal_after
            ));
        }

        let roles = roles(identity).map(|node| role_plan(node, "0.0.0.0:2380", &self.home(index)));
        let cluster = cluster_file(&self.head, &self.members[..self.founders.max(identity + 1)]);
        let plan = server_plan(cluster, roles, member.engine, Some(member.address()));
        member.serve(ServerPlan { is_new_cluster: identity < self.founders, ..plan });
    }

    pub(super) fn kill(&self, index: usize) {
        self.members[index].kill();
    }

    pub(super) fn home(&self, index: usize) -> PathBuf {
        self.members[index].directory().join("member")
    }

    pub(super) fn journal(&self, index: usize) -> PathBuf {
        self.home(index).join(acceptor(index).to_string())
    }

    /// Kills the member, and damages its data.
    pub(super) fn lose(&self, index: usize, loss: Loss) {
        self.kill(index);
        match loss {
            Loss::Corrupt => corrupt(self.journal(index), "segment-"),
            Loss::CorruptWithLearner => {
                corrupt(self.journal(index), "segment-");
                corrupt(self.home(index).join(roles(index)[2].to_string()), "checkpoint-");
            }
            Loss::Acceptor => fs::remove_dir_all(self.journal(index)).unwrap(),
            Loss::Everything => self.members[index].wipe(),
        }
    }

    /// The number of corrupt directories that the host has set aside.
    pub(super) fn renamed(&self, index: usize) -> usize {
        files(self.home(index), ".corrupt-").len()
    }

    pub(super) async fn disk(&self, index: usize) -> Option<DiskId> {
        discover(&self.file, TIMEOUT).await.unwrap().rosters.now.disks.get(&acceptor(index)).copied()
    }

    pub(super) async fn until_healthy(&self) {
        for member in &self.members[..self.count] {
            until(&format!("the health of {}", member.name), async || {
                assert_eq!(member.error(), None);
                member.is_healthy().await
            })
            .await;
        }
    }

    /// Waits until the host has logged these words. In etcd mode, it may instead exit with them.
    pub(super) async fn until_said(&self, index: usize, words: &str) {
        let member = &self.members[index];
        let error = || if self.mode == Mode::Etcd { member.error() } else { None };
        until(words, async || (member.log() + &error().unwrap_or_default()).contains(words)).await;
    }

    pub(super) fn client(&self) -> Client {
        Client::connect(self.file.clone(), Options { deadline: TIMEOUT })
    }

    /// Checks all earlier writes, and adds one.
    pub(super) async fn write(&self) {
        let client = self.client();
        for number in 0..self.writes.get() {
            assert!(client.get(format!("k{number}")).await.unwrap().value.is_some(), "k{number} is lost");
        }
        client.put(format!("k{}", self.writes.get()), "kept").await.unwrap();
        self.writes.set(self.writes.get() + 1);
    }
}

/// The files in `directory` with this part in their names, in order.
pub(super) fn files(directory: PathBuf, part: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().map(Result::unwrap);
    let mut paths = Vec::from_iter(
        entries.filter(|it| it.file_name().to_str().unwrap().contains(part)).map(|it| it.path()),
    );
    paths.sort();
    paths
}

/// Flips a bit in the header of each such file.
pub(super) fn corrupt(directory: PathBuf, part: &str) {
    for path in files(directory, part) {
        let mut bytes = fs::read(&path).unwrap();
        // A flipped bit would be repaired by a second corruption of the same file.
        bytes[20] = bytes[20].wrapping_add(1);
        fs::write(path, bytes).unwrap();
    }
}
