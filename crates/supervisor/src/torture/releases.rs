//! Manages the two releases of the mixed-version torture test: locates their executables, and
//! restarts processes with one release or the other.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::env::consts::EXE_SUFFIX;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rand::RngExt;
use rand::rngs::StdRng;
use synod_admin::ScopedCluster;
use synod_protocol::message::{AcceptorStatus, Formation, Status};
use synod_protocol::{Cluster, ClusterVersion, NodeId};
use tokio::process::Command;
use tokio::time::timeout;

use crate::fault::names;
use crate::local_cluster::{Program, WatchedProcess};
use crate::scenario::RECOVERY_TIMEOUT;
use crate::supervision::Supervisor;
use crate::timeline::Event;

/// The programs that each release must have.
const PROGRAMS: [&str; 4] = ["synod-acceptor", "synod-proposer", "synod-learner", "synod"];
/// Timeout for a `synod admin` command. The command's own timeouts are shorter.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(120);

/// One of the two releases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Release {
    Earlier,
    This,
}

impl Release {
    pub(super) fn other(self) -> Release {
        match self {
            Release::Earlier => Release::This,
            Release::This => Release::Earlier,
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Release::Earlier => "the earlier release",
            Release::This => "this release",
        }
    }
}

/// The directories with the programs of both releases.
#[derive(Clone, Debug)]
pub(super) struct BinDirs {
    earlier: PathBuf,
    this: PathBuf,
}

impl BinDirs {
    /// Checks that the two directories are different, and that each contains every program.
    pub(super) fn check(earlier: &Path, this: &Path) -> Result<BinDirs> {
        for (directory, flag) in [(earlier, "--earlier-bin-dir"), (this, "--bin-dir")] {
            let is_missing = |name: &&str| !directory.join(format!("{name}{EXE_SUFFIX}")).is_file();
            let missing: Vec<_> = PROGRAMS.into_iter().filter(is_missing).collect();
            ensure!(
                missing.is_empty(),
                "{} lacks {}; nothing was started\n\
                 hint: set {flag} to the directory with that release's programs, or let \
                 scripts/torture-upgrade.sh build both releases",
                directory.display(),
                missing.join(", ")
            );
        }
        let (earlier, this) = (earlier.canonicalize()?, this.canonicalize()?);
        ensure!(
            earlier != this,
            "--earlier-bin-dir and --bin-dir are both {}; nothing was started\n\
             hint: set --earlier-bin-dir to the programs of an earlier release",
            this.display()
        );
        Ok(BinDirs { earlier, this })
    }

    /// The flag `--earlier-bin-dir` with its value and a leading space, for the command that
    /// replays the test.
    pub(super) fn flag(&self) -> String {
        format!(" --earlier-bin-dir {:?}", self.earlier)
    }

    fn of(&self, release: Release) -> &Path {
        match release {
            Release::Earlier => &self.earlier,
            Release::This => &self.this,
        }
    }

    /// A copy of `program` that uses the executable of `release`.
    pub(super) fn program(&self, program: &Program, release: Release) -> Program {
        let name = program.binary.file_name().expect("an executable has a name");
        Program { binary: self.of(release).join(name), ..program.clone() }
    }
}

/// Switches the processes of a cluster between the two releases, and collects the test failures
/// that are detected on the way. Clones share one list of failures.
#[derive(Clone, Debug)]
pub(super) struct Releases {
    bin_dirs: BinDirs,
    supervisor: Supervisor,
    /// The cluster file for `synod admin`, which has the roster's addresses. Each daemon has a
    /// different file, which routes its connections through the TCP proxies that inject network
    /// faults.
    admin_file: PathBuf,
    /// A description of each test failure that the faults have detected.
    findings: Rc<RefCell<Vec<String>>>,
    /// Whether both releases support the same cluster version. This is set during formation.
    share_version: Rc<Cell<bool>>,
}

impl Releases {
    pub(super) fn new(bin_dirs: BinDirs, supervisor: &Supervisor, admin_file: PathBuf) -> Releases {
        Releases {
            bin_dirs,
            supervisor: supervisor.clone(),
            admin_file,
            findings: Rc::default(),
            share_version: Rc::default(),
        }
    }

    /// Forms the cluster with the earlier release's `synod admin form`, so that the cluster starts
    /// at that release's cluster version.
    pub(super) async fn form(&self, cluster: &Cluster) -> Result<()> {
        let acceptor = *cluster.acceptors.keys().next().expect("a cluster has acceptors");
        let report =
            ScopedCluster::of(cluster).connect(acceptor.into(), RECOVERY_TIMEOUT).await?.versions().await?;
        self.share_version.set(report.supported >= ClusterVersion::NEWEST);

        let (is_formed, stderr) = self.admin(Release::Earlier, "form").await?;
        ensure!(is_formed, "the earlier release's `synod admin form` failed: {stderr}");

        // Ask the acceptor for the ID, because each release words its output differently.
        let status = ScopedCluster::of(cluster).status(acceptor.into(), RECOVERY_TIMEOUT).await?;
        let Status::Acceptor(AcceptorStatus { formation: Formation::Open { cluster: id, .. }, .. }) = status
        else {
            bail!(
                "the earlier release's `synod admin form` succeeded, but {acceptor} isn't part of a cluster"
            );
        };
        self.supervisor.record(&Event::Formed { cluster: id.to_string() });
        Ok(())
    }

    /// Whether both releases support the same cluster version, so that the earlier release may
    /// still participate after `synod admin upgrade`.
    pub(super) fn share_version(&self) -> bool {
        self.share_version.get()
    }

    /// Runs `synod admin STEP`. Returns whether it succeeded, and its standard error.
    pub(super) async fn admin(&self, release: Release, step: &str) -> Result<(bool, String)> {
        let synod = self.bin_dirs.of(release).join("synod");
        let mut command = Command::new(&synod);
        command.arg("--cluster").arg(&self.admin_file).args(["admin", step]);
        let output = timeout(ADMIN_TIMEOUT, command.stdin(Stdio::null()).kill_on_drop(true).output()).await;
        let output =
            output.with_context(|| format!("`synod admin {step}` didn't finish within {ADMIN_TIMEOUT:?}"))?;
        let output = output.with_context(|| format!("cannot run {}", synod.display()))?;
        Ok((output.status.success(), String::from_utf8_lossy(&output.stderr).trim().to_string()))
    }

    /// The release that a process is running. `None` if the process is down.
    pub(super) fn of(&self, node: NodeId) -> Option<Release> {
        let state = self.supervisor.state();
        let is_earlier = state.fleet.running_binary(node)?.parent() == Some(&self.bin_dirs.earlier);
        Some(if is_earlier { Release::Earlier } else { Release::This })
    }

    /// The release of every process that runs.
    pub(super) fn running(&self) -> BTreeMap<NodeId, Release> {
        self.nodes().into_iter().filter_map(|node| Some((node, self.of(node)?))).collect()
    }

    /// Lists the processes whose release has changed since `before`, as text to append to a fault's
    /// description, such as ` [upgraded: a1 and l2]`.
    pub(super) fn changes(&self, before: &BTreeMap<NodeId, Release>) -> String {
        let mut clauses = String::new();
        for (release, verb) in [(Release::This, "upgraded"), (Release::Earlier, "downgraded")] {
            let mut moved = self.running();
            moved.retain(|node, now| *now == release && before.get(node) == Some(&release.other()));
            if !moved.is_empty() {
                clauses += &format!(" [{verb}: {}]", names(&moved.into_keys().collect::<Vec<_>>()));
            }
        }
        clauses
    }

    /// Picks a random release for the next start of each process. A running process isn't affected
    /// until it restarts, for example after a fault has killed it.
    pub(super) fn draw_next_releases(&self, random: &mut StdRng) {
        for node in self.nodes() {
            self.set_next_release(node, if random.random() { Release::This } else { Release::Earlier });
        }
    }

    /// Returns the test failures that the faults have detected, and clears the list.
    pub(super) fn take_findings(&self) -> Vec<String> {
        self.findings.take()
    }

    pub(super) fn report(&self, finding: String) {
        self.findings.borrow_mut().push(finding);
    }

    pub(super) fn supervisor(&self) -> &Supervisor {
        &self.supervisor
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.supervisor.state().fleet.nodes().collect()
    }

    pub(super) fn program(&self, node: NodeId, release: Release) -> Program {
        let state = self.supervisor.state();
        self.bin_dirs.program(state.fleet.program(node).expect("faults hit only members"), release)
    }

    fn set_next_release(&self, node: NodeId, release: Release) {
        let program = self.program(node, release);
        self.supervisor.state().fleet.replace_program(program);
    }

    /// Restarts a process that was stopped or killed, using the executable of `release`.
    pub(super) fn start(&self, node: NodeId, release: Release) {
        self.set_next_release(node, release);
        self.supervisor.restart(node);
    }

    /// Asks a process to stop (SIGTERM), waits until it has exited, and keeps it down. Reports a
    /// test failure if the process doesn't exit in time.
    pub(super) async fn stop(&self, node: NodeId) {
        if timeout(RECOVERY_TIMEOUT, self.supervisor.stop_with(node, WatchedProcess::terminate))
            .await
            .is_err()
        {
            self.report(format!("{node} didn't stop within {RECOVERY_TIMEOUT:?} of SIGTERM"));
        }
    }

    /// Restarts the processes with `release`, in the given order. Each process must serve again
    /// before the next one is stopped. Processes that already run `release` aren't restarted.
    pub(super) async fn rolling_restart(&self, order: &[NodeId], release: Release) {
        for node in order.iter().copied() {
            if self.of(node) == Some(release) {
                self.set_next_release(node, release);
                continue;
            }
            self.stop(node).await;
            self.start(node, release);
            if !self.supervisor.wait_until_serving(RECOVERY_TIMEOUT).await {
                let release = release.name();
                return self.report(format!(
                    "some processes weren't serving {RECOVERY_TIMEOUT:?} after {node} was started with \
                     {release}"
                ));
            }
        }
    }
}
