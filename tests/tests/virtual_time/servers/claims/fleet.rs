//! A cluster of daemons, servers or members in etcd mode, behind one interface.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use futures::FutureExt;
use synod_admin::membership::{Edit, MemberAddress, current_cluster, reconfigure};
use synod_client::{Client, Options};
use synod_daemon::{Arguments, RoleKind};
use synod_link::host;
use synod_protocol::cluster::{Protection, tables};
use synod_protocol::{Cluster, NodeId};
use synod_server::composition::Engine;
use synod_server::from_file::{Directories, HostRoles, RoleFinder, Selection, ServerFlags, ServerPlan};

use super::files;
use crate::parameters::Engines;
use crate::seeds::folder;
use crate::servers::etcds::{Etcd, found, hosts_of};
use crate::servers::machine::{Machine, open_daemon, role_plan, roles_of, server_plan};
use crate::servers::page;

/// Longer than the manual allows for service to resume.
const DEADLINE: Duration = Duration::from_secs(30);
pub(super) const SEGMENT_BYTES: usize = 65_536;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Layout {
    /// Each role has a host of its own.
    Daemons,
    Servers,
    /// Servers whose acceptors have host names of their own, which can fail to resolve alone.
    TwoNames,
    Etcd,
}

/// A daemon or a server.
pub(super) struct Process {
    pub(super) machine: Machine,
    pub(super) roles: Vec<NodeId>,
    /// The id of its roles.
    number: u16,
    /// The cluster file of its next start.
    pub(super) file: Cluster,
    /// The text that an operator has put into its cluster file, which then replaces `file`.
    edited: Option<String>,
}

pub(super) struct Fleet {
    pub(super) layout: Layout,
    pub(super) processes: Vec<Process>,
    /// The operator's cluster file, which is current.
    pub(super) file: Cluster,
    etcds: [Etcd; 4],
}

/// The command line of a daemon.
#[derive(Parser)]
struct DaemonFlags {
    #[command(flatten)]
    arguments: Arguments,
}

impl Layout {
    pub(super) fn name(self, node: NodeId) -> String {
        match (self, node) {
            (Layout::Daemons, _) | (Layout::TwoNames, NodeId::Acceptor(_)) => format!("{node}.test"),
            _ => format!("s{}.test", &node.to_string()[1..]),
        }
    }

    pub(super) fn address(self, node: NodeId) -> String {
        let has_own_port = self == Layout::TwoNames && matches!(node, NodeId::Acceptor(_));
        format!("{}:{}", self.name(node), if has_own_port { 7102 } else { 7101 })
    }

    pub(super) fn file(self, count: u16) -> Cluster {
        let tables = tables((count, count, count), |node| self.address(node));
        let text = format!(
            "name = 'x'\ngateways = ['0.0.0.0:2379']\n[tuning]\nsegment_bytes = {SEGMENT_BYTES}\n{tables}"
        );
        Cluster { protection: Protection::Insecure, ..Cluster::parse(&text, &[]).unwrap() }
    }
}

impl Fleet {
    /// Forms a cluster with `count` members of each role.
    pub(super) async fn form(layout: Layout, count: u16) -> Fleet {
        Fleet::installed(layout, count).started().await
    }

    /// Forms a cluster of three, in which each process has its own directory of certificates.
    pub(super) async fn form_encrypted(layout: Layout) -> Fleet {
        let mut fleet = Fleet::installed(layout, 3);
        files::make_authorities(&fleet.file);
        fleet.file.protection = files::install_certificates("operator");
        for process in &mut fleet.processes {
            process.file.protection = files::install_certificates(&process.roles[0].to_string());
        }
        fleet.started().await
    }

    fn installed(layout: Layout, count: u16) -> Fleet {
        let mut fleet = Fleet {
            layout,
            processes: Vec::new(),
            file: layout.file(count),
            etcds: hosts_of(Engines::Memory),
        };
        for number in 1..=count {
            fleet.install(number, &layout.file(count));
        }
        fleet
    }

    async fn started(mut self) -> Fleet {
        if self.layout == Layout::Etcd {
            found(&self.etcds[..self.processes.len()], "").await;
            self.file = self.etcds[0].file();
        } else {
            self.start_stopped();
            tokio::time::sleep(Duration::from_millis(100)).await;
            synod_admin::bootstrap::form(&self.file, DEADLINE, |_, _| {}).await.unwrap();
        }
        self
    }

    fn install(&mut self, number: u16, file: &Cluster) {
        let is_daemon = self.layout == Layout::Daemons;
        for roles in roles_of(number).chunks(if is_daemon { 1 } else { 3 }) {
            let machine = if is_daemon { Machine::add() } else { self.etcd(number).machine.clone() };
            roles.iter().for_each(|node| machine.host.add_name(&self.layout.name(*node)));
            self.processes.push(Process {
                machine,
                roles: roles.into(),
                number,
                file: file.clone(),
                edited: None,
            });
        }
    }

    /// Adds members up to this `count`. The earlier ones keep their cluster files.
    pub(super) async fn grow(&mut self, count: u16) {
        let numbers = self.file.acceptors.len() as u16 + 1..=count;
        // A new daemon can be told where to listen, and so can start with the old file too.
        let file = if self.layout == Layout::Daemons && host::random() {
            self.file.clone()
        } else {
            self.layout.file(count)
        };
        numbers.clone().for_each(|number| self.install(number, &file));

        if self.layout == Layout::Etcd {
            for number in numbers {
                self.etcds[0].bring_in(self.etcd(number)).await;
            }
        } else {
            self.start_stopped();
            tokio::time::sleep(Duration::from_millis(100)).await;
            let add = numbers
                .flat_map(roles_of)
                .map(|node| MemberAddress { node, address: self.layout.address(node) });
            reconfigure(&self.file, &Edit { add: add.collect(), ..Edit::default() }, DEADLINE, |_| {})
                .await
                .unwrap();
        }
        self.file = synod_link::Scope::AnyCluster.attached_to(&current_cluster(&self.file).await);
    }

    /// Removes the first member of each role.
    pub(super) async fn remove_first(&mut self) {
        if self.layout == Layout::Etcd {
            self.etcds[1].insist("remove", self.etcds[1].id_of(&self.etcds[0]).await).await;
        } else {
            let edit = Edit { remove: roles_of(1).into(), ..Edit::default() };
            reconfigure(&self.file, &edit, DEADLINE, |_| {}).await.unwrap();
        }

        while self.processes[0].number == 1 {
            self.kill(0);
            self.processes.remove(0);
        }
        self.file = synod_link::Scope::AnyCluster.attached_to(&current_cluster(&self.file).await);
    }

    pub(super) fn etcd(&self, number: u16) -> &Etcd {
        &self.etcds[usize::from(number) - 1]
    }

    pub(super) fn indices(&self) -> std::ops::Range<usize> {
        0..self.processes.len()
    }

    pub(super) fn is_running(&self, index: usize) -> bool {
        let machine = &self.processes[index].machine;
        machine.is_started() && machine.error().is_none()
    }

    pub(super) fn kill(&mut self, index: usize) {
        self.processes[index].machine.kill();
    }

    pub(super) fn restart(&mut self, index: usize) {
        let Process { machine, roles, number, file, edited } = &self.processes[index];
        if self.layout == Layout::Etcd {
            return self.etcd(*number).restart("");
        }

        let node = roles[0];
        let is_daemon = self.layout == Layout::Daemons;
        let arguments = self.write_file(index);
        let unedited = edited.is_none().then(|| file.clone());
        let directory = self.directory(index);
        let run = async move {
            let file = unedited.map_or_else(|| arguments.cluster.load(&[]), Ok)?;
            if is_daemon {
                return run_daemon(node, file, arguments, directory).await;
            }

            let directories = Directories { data: Some(directory.clone()), ..Directories::default() };
            let selection = Selection::default();
            let flags =
                ServerFlags { cluster: arguments.cluster, overrides: Vec::new(), selection, directories };
            let _check = flags.register_check();
            run_server(file, directory).await
        };
        machine.run(|_| run.boxed());
    }

    /// Writes a process's cluster file, and returns the flags with which a daemon would read it.
    fn write_file(&self, index: usize) -> Arguments {
        let Process { roles, number, file, edited, .. } = &self.processes[index];
        let path = folder().join(format!("{}.toml", roles[0]));
        std::fs::create_dir_all(folder()).unwrap();
        std::fs::write(&path, edited.clone().unwrap_or_else(|| files::text_of(file))).unwrap();

        let mut line = vec![format!("--id={number}"), format!("--cluster={}", path.display())];
        if file.protection == Protection::Insecure {
            line.push("--insecure".into());
        }
        if file.address(roles[0]).is_none() {
            line.push("--listen=0.0.0.0:7101".into());
        }
        DaemonFlags::parse_from(["daemon".to_string()].into_iter().chain(line)).arguments
    }

    /// Changes the cluster file of a process, without a restart.
    pub(super) fn edit_file(&mut self, index: usize, edit: impl FnOnce(String) -> String) {
        self.processes[index].edited = Some(edit(files::text_of(&self.processes[index].file)));
        self.write_file(index);
    }

    pub(super) fn is_encrypted(&self) -> bool {
        matches!(self.file.protection, Protection::Tls(_))
    }

    pub(super) fn start_stopped(&mut self) {
        for index in self.indices() {
            if !self.is_running(index) {
                self.restart(index);
            }
        }
    }

    /// The parent of its roles' directories.
    pub(super) fn directory(&self, index: usize) -> PathBuf {
        folder().join(format!("m{}/member", self.processes[index].number))
    }

    /// Sets the faults of its disks. It must restart once after the first call.
    pub(super) fn set_disk_faults(&self, index: usize, faults: &str) {
        for node in &self.processes[index].roles {
            std::fs::write(self.directory(index).join(format!("{node}.harsh")), faults).unwrap();
        }
    }

    /// Repairs the network, the name server, the disks and the files, and starts whatever is down.
    pub(super) fn repair(&mut self) {
        for index in self.indices() {
            self.processes[index].machine.host.mend_routes();
            self.processes[index].machine.host.set_failing_names(BTreeSet::new());
            self.set_disk_faults(index, "");
            if self.is_encrypted() {
                files::trust_both(&self.processes[index].file);
            }
            // It may have started with the edited file.
            if self.processes[index].edited.take().is_some() {
                self.restart(index);
            }
        }
        self.start_stopped();
    }

    /// The probe on which a rollout waits.
    pub(super) async fn is_healthy(&self, index: usize) -> bool {
        // An encrypted gateway would need a client with TLS.
        let (port, path) = if self.layout == Layout::Daemons || self.is_encrypted() {
            (7101, "/readyz?strict")
        } else {
            (2379, "/health")
        };
        page(&format!("{}:{port}", self.processes[index].machine.host.address()), path).await.0 == 200
    }

    pub(super) async fn are_all_healthy(&self) -> bool {
        futures::future::join_all(self.indices().map(|index| self.is_healthy(index)))
            .await
            .into_iter()
            .all(|it| it)
    }

    pub(super) fn client(&self) -> Client {
        Client::connect(self.file.clone(), Options { deadline: DEADLINE })
    }
}

async fn run_daemon(
    node: NodeId,
    file: Cluster,
    arguments: Arguments,
    parent: PathBuf,
) -> anyhow::Result<()> {
    let kind = match node {
        NodeId::Acceptor(_) => RoleKind::Acceptor,
        NodeId::Proposer(_) => RoleKind::Proposer,
        _ => RoleKind::Learner,
    };
    let listen = arguments.load(kind, &BTreeSet::new(), [])?.listen;
    let _check = arguments.register_check(kind, &BTreeSet::new());

    let service = open_daemon(&file, role_plan(node, &listen, &parent), Engine::Memory)?;
    Ok(service.serve(std::future::pending()).await?)
}

pub(super) async fn run_server(file: Cluster, data: PathBuf) -> anyhow::Result<()> {
    let directories = Directories { data: Some(data), ..Directories::default() };
    let finder = RoleFinder::new(file.clone(), Selection::default(), directories).await;
    let plan = move |HostRoles { roles, gateway }| {
        Ok(ServerPlan { is_new_cluster: false, ..server_plan(file.clone(), roles, Engine::Memory, gateway) })
    };
    synod_server::run_found_roles(finder, Box::new(plan), std::future::pending().boxed()).await
}
