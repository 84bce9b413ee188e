//! A cell's cluster: processes with `preload.c`, which are started again as systemd would.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::process::Signal;
use synod_protocol::cluster::tables;
use synod_supervisor::local_cluster::{LocalCluster, OwnedProcess, Ports};
use synod_tests::{bin_dir, command, isolate, new_folder};

use super::{DISKS, How, Victim};

const NAMES: [&str; 4] = ["a1", "p1", "l1", "gateway"];
pub(super) const GATEWAY: usize = 3;
/// A few puts fill a segment and cause a checkpoint, and tables are read from the disk.
pub(super) const TUNING: &str = "[tuning]\nsegment_bytes = 65536\ncheckpoint_bytes = 16384\nengine_cache_bytes = 1\nelection_timeout_ms = 1000\n";
/// The units' `RestartSec`.
const RESTART: Duration = Duration::from_secs(1);
/// The longest wait for anything.
const DEADLINE: Duration = Duration::from_secs(60);

/// `preload.c`, compiled.
fn library() -> &'static Path {
    static LIBRARY: OnceLock<PathBuf> = OnceLock::new();
    LIBRARY.get_or_init(|| {
        let library = Path::new(env!("CARGO_TARGET_TMPDIR")).join("preload.so");
        let new = library.with_extension(std::process::id().to_string());
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/process/io_errors/preload.c");
        let made =
            Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&new, &source]).arg("-ldl").status();
        assert!(made.unwrap().success());
        fs::rename(new, &library).unwrap();
        library
    })
}

/// Turns failing calls on and off.
pub(crate) struct Switch(File);

impl Switch {
    /// For these calls of `command`, on files at `path`.
    pub(crate) fn new(command: &mut Command, calls: &str, error: i32, path: &Path) -> Switch {
        let file = path.with_extension("switch");
        fs::write(&file, [0, 0]).unwrap();
        command.env("LD_PRELOAD", library()).env("IO_ERROR_SWITCH", &file).env("IO_ERROR_PATH", path);
        command.env("IO_ERROR_CALLS", format!(" {calls} ")).env("IO_ERROR_ERRNO", error.to_string());
        Switch(File::options().read(true).write(true).open(file).unwrap())
    }

    pub(crate) fn set(&self, is_on: bool) {
        self.0.write_all_at(&[is_on.into()], 0).unwrap();
    }

    pub(super) fn has_struck(&self) -> bool {
        let mut struck = [0];
        self.0.read_exact_at(&mut struck, 1).unwrap();
        struck == [1]
    }
}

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

pub(super) struct Site {
    pub(super) folder: PathBuf,
    pub(super) units: Vec<Unit>,
    /// The victim's index among the units.
    pub(super) victim: usize,
    pub(super) switch: Switch,
    /// The port of each unit.
    ports: Vec<u16>,
    _claims: Ports,
}

impl Site {
    /// A formed cluster, with the fault still off.
    pub(super) fn formed(victim: Victim, how: How) -> Site {
        let mut claims = Ports::default();
        let ports = Vec::from_iter(claims.claim(NAMES.len()).unwrap());
        // Each process has a host name, which `preload.c` resolves through a symbolic link.
        let mut addresses = NAMES.iter().zip(&ports).map(|(name, port)| format!("{name}.test:{port}"));
        let text =
            format!("name = \"troubles\"\n{}{TUNING}", tables((1, 1, 1), |_| addresses.next().unwrap()));
        let local = LocalCluster::create(&text, bin_dir(), &new_folder("trouble")).unwrap();
        let (folder, file) = (local.data_dir.clone(), local.cluster_file.clone());
        for name in NAMES {
            symlink("127.0.0.1", folder.join(format!("{name}.test"))).unwrap();
        }
        let preloaded = |mut command: Command| {
            command.arg("--insecure").env("LD_PRELOAD", library()).current_dir(&folder);
            command
        };
        let daemons = local.cluster.nodes().map(|(node, _)| local.command(node, &claims));
        let commands = daemons.chain([local.gateway_command(&addresses.next().unwrap())]);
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
        let mut site = Site {
            folder,
            units: commands.into_iter().map(unit).collect(),
            victim: index,
            switch,
            ports,
            _claims: claims,
        };
        form.args(["admin", "form"]);
        site.wait_for("the cluster to be formed", |_| form.status().unwrap().success());
        site
    }

    pub(super) fn victim(&mut self) -> &mut Unit {
        &mut self.units[self.victim]
    }

    /// The victim's data directory.
    pub(super) fn data(&self) -> PathBuf {
        self.folder.join(NAMES[self.victim])
    }

    /// Where the unit at this index listens at the moment.
    pub(super) fn address(&self, index: usize) -> String {
        let host = fs::read_link(self.folder.join(format!("{}.test", NAMES[index]))).unwrap();
        format!("{}:{}", host.display(), self.ports[index])
    }

    /// Keeps the processes running until something holds.
    pub(super) fn wait_for(&mut self, what: &str, mut holds: impl FnMut(&mut Site) -> bool) {
        let began = Instant::now();
        loop {
            self.units.iter_mut().for_each(Unit::poll);
            if holds(self) {
                return;
            }
            assert!(began.elapsed() < DEADLINE, "waited {DEADLINE:?} for {what}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.units.iter_mut().for_each(Unit::kill);
        if std::thread::panicking() {
            eprintln!("logs and data: {}", self.folder.display());
        } else {
            fs::remove_dir_all(&self.folder).unwrap();
        }
    }
}
