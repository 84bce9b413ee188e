//! A cell's daemons and gateway, with `preload.c`, as units that are restarted as by systemd.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::process::Signal;
use synod_supervisor::local_cluster::OwnedProcess;
use synod_tests::{Block, Daemons, command, isolate};

use super::switch::{Switch, library};
use super::{DISKS, How, Victim};

const NAMES: [&str; 4] = ["a1", "p1", "l1", "gateway"];
pub(super) const GATEWAY: usize = 3;
/// A few puts fill a segment and cause a checkpoint, and tables are read from the disk.
pub(super) const TUNING: &str = "[tuning]\nsegment_bytes = 65536\ncheckpoint_bytes = 16384\nengine_cache_bytes = 1\nelection_timeout_ms = 1000\n";
/// The units' `RestartSec`.
const RESTART: Duration = Duration::from_secs(1);
/// The longest wait for anything.
const DEADLINE: Duration = Duration::from_secs(60);

pub(super) struct Unit {
    command: Command,
    child: Option<OwnedProcess>,
    start_at: Instant,
    /// How often it has ended by itself.
    pub(super) ends: u32,
}

impl Unit {
    /// Kills the process. The next poll starts it again.
    pub(super) fn kill(&mut self) {
        self.child = None;
    }

    pub(super) fn signal(&self, signal: Signal) {
        synod_tests::signal(self.child.as_ref().unwrap().pid(), signal);
    }

    fn poll(&mut self) {
        if let Some(status) = self.child.as_mut().and_then(|child| child.try_wait().unwrap()) {
            assert!(!matches!(status.code(), Some(2 | 3)), "no unit starts a process again after {status}");
            (self.child, self.start_at, self.ends) = (None, Instant::now() + RESTART, self.ends + 1);
        }
        if self.child.is_none() && self.start_at <= Instant::now() {
            self.child = Some(OwnedProcess::spawn(&mut self.command).unwrap());
        }
    }
}

pub(super) struct Units {
    pub(super) all: Vec<Unit>,
    /// The victim's index among the units.
    pub(super) victim: usize,
    pub(super) switch: Switch,
    /// The port of each unit.
    ports: Vec<u16>,
    /// It lays the cluster out, and starts nothing. Its directory must outlive the units.
    pub(super) daemons: Daemons,
    _gateway_port: Block,
}

impl Units {
    /// A formed cluster, with the fault still off.
    pub(super) fn formed(victim: Victim, how: How) -> Units {
        let (mut daemons, gateway_port) = (Daemons::prepare("trouble", (1, 1, 1), TUNING), Block::claim());
        // Each process has a host name, which `preload.c` resolves through a symbolic link.
        let addresses = daemons.cluster.nodes().map(|(_, address)| address.to_string());
        let addresses = Vec::from_iter(addresses.chain(gateway_port.addresses().next()));
        let ports = Vec::from_iter(addresses.iter().map(|at| at.parse::<SocketAddr>().unwrap().port()));
        let named = |index: usize| format!("{}.test:{}", NAMES[index], ports[index]);
        let text = fs::read_to_string(&daemons.file).unwrap();
        let text = (0..GATEWAY).fold(text, |text, index| text.replace(&addresses[index], &named(index)));
        daemons.rewrite(&text);
        let (local, folder, file) = (daemons.local(), daemons.folder.clone(), daemons.file.clone());
        for name in NAMES {
            symlink("127.0.0.1", folder.join(format!("{name}.test"))).unwrap();
        }
        let preloaded = |mut command: Command| {
            command.arg("--insecure").env("LD_PRELOAD", library()).current_dir(&folder);
            command
        };
        let roles =
            local.cluster.nodes().map(|(node, _)| local.program(node, &daemons.data_dir(node)).command());
        let commands = roles.chain([local.gateway_command(&named(GATEWAY))]);
        let mut commands = Vec::from_iter(commands.map(|command| preloaded(isolate(command.unwrap()))));
        // Only a preloaded process resolves the names, so the command forms the cluster.
        let mut form = preloaded(command("synod"));
        let log = File::create(local.log_dir().join("form.log")).unwrap();
        form.arg("--cluster").arg(&file).stdout(log.try_clone().unwrap()).stderr(log);
        let index = match victim {
            Victim::Acceptor => 0,
            Victim::Proposer => 1,
            Victim::Learner | Victim::DiskLearner => 2,
            Victim::Gateway => GATEWAY,
        };
        if victim == Victim::DiskLearner {
            commands[index].args(["--engine", "disk"]);
        }
        let (calls, error, path) = match how {
            How::Calls(calls, error) if DISKS.contains(&victim) => (calls, error, folder.join(NAMES[index])),
            How::Calls(calls, error) => (calls, error, file),
            How::Unconfigured => ("read", Errno::IO.raw_os_error(), file),
            How::Flood => ("few-files", 0, file),
            How::Away | How::Unlocked | How::Moved | How::Stopped => ("", 0, file),
        };
        let switch = Switch::new(&mut commands[index], calls, error, &path);
        let unit = |command| Unit { command, child: None, start_at: Instant::now(), ends: 0 };
        let mut units = Units {
            all: commands.into_iter().map(unit).collect(),
            victim: index,
            switch,
            ports,
            daemons,
            _gateway_port: gateway_port,
        };
        form.args(["admin", "form"]);
        units.wait_for("the cluster to be formed", |_| form.status().unwrap().success());
        units
    }

    pub(super) fn victim(&mut self) -> &mut Unit {
        &mut self.all[self.victim]
    }

    /// The victim's data directory.
    pub(super) fn data(&self) -> PathBuf {
        self.daemons.folder.join(NAMES[self.victim])
    }

    /// Where the unit at this index listens at the moment.
    pub(super) fn address(&self, index: usize) -> String {
        let host = fs::read_link(self.daemons.folder.join(format!("{}.test", NAMES[index]))).unwrap();
        format!("{}:{}", host.display(), self.ports[index])
    }

    /// Keeps the processes running until something holds.
    pub(super) fn wait_for(&mut self, what: &str, mut holds: impl FnMut(&mut Units) -> bool) {
        let began = Instant::now();
        loop {
            self.all.iter_mut().for_each(Unit::poll);
            if holds(self) {
                return;
            }
            assert!(began.elapsed() < DEADLINE, "waited {DEADLINE:?} for {what}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}
