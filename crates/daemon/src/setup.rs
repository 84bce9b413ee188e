//! From the command line to a running role: parse, check, log, listen, run, exit code.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};

use clap::Parser;
use parking_lot::Mutex;
use rustix::fs::Mode;
use rustix::process::umask;
use synod_console::cluster::INSECURE;
use synod_console::flags;
use synod_journal::Directory;
use synod_journal::io_errors::{ClassifiedError, ErrorClass};
use synod_link::Affiliation;
use synod_process::Maintenance;
use synod_protocol::advice::LIKE_ETCD;
use synod_protocol::cluster::Protection;
use synod_protocol::role::Role;
use synod_protocol::trace::summary::Summarize;
use synod_protocol::wire::Payload;
use synod_protocol::{Cluster, ClusterVersion, Halt, HaltCause, NodeId};
use tracing::{error, info, warn};

use crate::config::{Arguments, Loaded, LogFormat, RoleKind};
use crate::data_dir::open::open_data_dir;
use crate::data_dir::tmpfs::refuse_tmpfs;
use crate::data_dir::{DataDir, corrupt_small_files};
use crate::event_loop::EventLoop;
use crate::failure::Failure;
use crate::help;
use crate::inbox::Input;
use crate::loading::LoadingPhase;
use crate::logging::{self, READY};
use crate::memory::fit_to_memory;
use crate::scrubber::ScrubHistory;
use crate::service::{Service, Start};
use crate::shutdown;
use crate::transport::listener::{Endpoint, fit_connections_to_fd_limit};

/// A daemon that is configured, and so far answers only probes.
#[derive(Clone, Debug)]
pub struct Setup {
    /// This process.
    pub node: NodeId,
    /// Its id, without the kind.
    pub id: u16,
    /// The cluster file, with the tuning that flags and environment set.
    pub cluster: Cluster,
    /// Where it listens: host and port.
    pub listen: String,
    /// Whether it stops when standard input closes.
    pub lifeline: bool,
    /// Additional host names that local requests for metrics may use.
    pub(crate) host_whitelist: Vec<String>,
    /// The directory of its data, if it has any.
    pub(crate) data: Option<DataDir>,
    /// The cluster version that its data shows.
    pub(crate) version: Option<ClusterVersion>,
    /// The cluster version in the directory's file for it.
    pub(crate) recorded_version: Option<ClusterVersion>,
    /// The results of its scrubs.
    pub(crate) scrubs: ScrubHistory,
    /// The cluster of its server, if it runs in one that has data.
    pub(crate) server: Option<Arc<Affiliation>>,
    /// The open port, until the role runs.
    pub(crate) loading: Arc<Mutex<Option<LoadingPhase>>>,
}

/// A daemon's whole `main`: reads the configuration, starts logging, and calls `body`, which makes
/// the role and runs it. Errors go to standard error. Exit code 0: stopped as asked; otherwise see
/// [`Failure`].
pub fn main<C: Parser>(
    kind: RoleKind,
    arguments: impl FnOnce(&C) -> Arguments,
    body: impl FnOnce(&C, Setup) -> Result<(), Failure>,
) -> ExitCode {
    // Files that this process creates are readable for this user alone.
    umask(Mode::RWXG | Mode::RWXO);
    let command = C::command().after_long_help(help::after(kind));
    let known = command.get_arguments().filter_map(|argument| Some(argument.get_env()?.to_string_lossy()));
    // One environment may serve all processes of a host, also its clients.
    let of_others = ["SYNOD_DATA_DIR", "SYNOD_ENDPOINTS"].map(String::from);
    let known: BTreeSet<String> = known.map(Into::into).chain(of_others).collect();
    let command = command.mut_arg("id", |id| id.value_parser(flags::id(&kind.name()[..1])));
    let matches = flags::without_empty_variables(command).get_matches();
    let parsed = C::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let code = match start(kind, &arguments(&parsed), &known, |setup| body(&parsed, setup)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            // `start` has logged the others, under the node's name.
            if matches!(failure, Failure::Configuration(_)) || !tracing::dispatcher::has_been_set() {
                synod_console::fail(&format!("synod-{}", kind.name()), &failure);
            }
            ExitCode::from(failure.exit_code())
        }
    };
    synod_console::log::flush();
    code
}

fn start(
    kind: RoleKind,
    arguments: &Arguments,
    known: &BTreeSet<String>,
    body: impl FnOnce(Setup) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let Loaded { mut cluster, node, listen, unknown } = arguments.load(kind, known, std::env::vars_os())?;
    if let Some(directory) = &arguments.directory {
        refuse_tmpfs(directory, directory)?;
    }

    let _check = arguments.register_check(kind, known);
    let filter = logging::filter(&arguments.log)?;
    logging::start(node.to_string(), arguments.log_format, filter);
    let _named = logging::span(node).entered();
    fit_connections_to_fd_limit(&mut cluster, 1);
    fit_to_memory(&mut cluster);
    warn_of_settings(&cluster, &unknown);
    if arguments.check_config {
        info!("the configuration is valid");
        return Ok(());
    }

    synod_console::request_log::SlowLog::configure(&cluster.settings);
    let setup = Setup {
        lifeline: arguments.lifeline,
        host_whitelist: arguments.host_whitelist.clone(),
        ..Setup::embedded(node, cluster, listen)
    };
    let result = match LoadingPhase::begin(setup.endpoint()) {
        Ok(loading) => body(Setup { loading: Arc::new(Some(loading).into()), ..setup }),
        Err(error) => Err(Failure::fatal(format!("cannot start the tokio runtime: {error}"))),
    };
    if let Err(Failure::Data(text) | Failure::Fatal(text)) = &result {
        error!("{text}");
    }
    result
}

static INHERITED_UMASK: OnceLock<Mode> = OnceLock::new();

/// The umask from before [`begin_server`], for the files that are meant for other users too.
pub fn inherited_umask() -> Option<u32> {
    INHERITED_UMASK.get().map(|mask| mask.bits() as _)
}

/// Prepares a process with several roles as [`main`] does one with a single role: its files are
/// private, it logs, and a panic ends it.
pub fn begin_server(log: &str, format: LogFormat) -> Result<(), Failure> {
    INHERITED_UMASK.get_or_init(|| umask(Mode::RWXG | Mode::RWXO));
    logging::start("server".into(), format, logging::filter(log)?);
    Ok(())
}

/// Logs the settings that are ignored, corrected or risky. `unknown` are names of variables.
pub fn warn_of_settings(cluster: &Cluster, unknown: &[String]) {
    if !cluster.retired.is_empty() {
        let keys = cluster.retired.join(", ");
        warn!(
            %keys,
            hint = "delete these keys",
            "ignoring obsolete [tuning] keys: these timeouts now adapt to the network automatically"
        );
    }
    if !cluster.settings.clamped_tuning.is_empty() {
        let values = cluster.settings.clamped_tuning.join(", ");
        warn!(
            %values,
            hint = "put these values into the configuration",
            "adjusted [tuning] values, because a cluster can't work with the configured ones"
        );
    }

    if !unknown.is_empty() {
        let variables = unknown.join(", ");
        warn!(
            %variables,
            hint = "--help lists the supported variables",
            "ignoring unknown environment variables"
        );
    }
    // With etcd's flags, one warning covers the ports for clients too.
    if cluster.protection == Protection::Insecure && cluster.name != LIKE_ETCD {
        warn!("--insecure: {INSECURE}");
    }
}

impl Setup {
    /// The configuration of a role inside another program, for [`Service::serve`].
    pub fn embedded(node: NodeId, cluster: Cluster, listen: String) -> Setup {
        let id = match node {
            NodeId::Acceptor(id) => id.0,
            NodeId::Proposer(id) => id.0,
            NodeId::Learner(id) => id.0,
            NodeId::Client(_) => panic!("a client is no daemon"),
        };

        Setup {
            node,
            id,
            cluster,
            listen,
            lifeline: false,
            host_whitelist: Vec::new(),
            data: None,
            version: None,
            recorded_version: None,
            scrubs: ScrubHistory::default(),
            server: None,
            loading: Arc::default(),
        }
    }

    /// Locks the data directory at `path`, creating it when absent, and lets `read` recover from
    /// it. Transient I/O errors are retried.
    pub fn open_data<T, E: Into<ClassifiedError>>(
        self,
        path: &Path,
        read: impl FnMut(Directory) -> Result<T, E>,
    ) -> Result<(Setup, T), Failure> {
        Ok(self.recover(path, read)?)
    }

    /// Like [`Setup::open_data`], with an error that a server can word for its deployment.
    pub fn recover<T, E: Into<ClassifiedError>>(
        self,
        path: &Path,
        read: impl FnMut(Directory) -> Result<T, E>,
    ) -> Result<(Setup, T), Halt> {
        corrupt_small_files(path).for_each(|file| self.report_corruption(file));
        let opened = open_data_dir(self.node, self.version, self.lifeline, path, read);
        let (data, version, recovered) = opened.map_err(|error| match (self.node, error.meaning) {
            (NodeId::Acceptor(_), ErrorClass::Damaged) => HaltCause::Damaged.because(error.text),
            _ => Failure::from(error).into(),
        })?;

        // A higher version could start an upgrade, so it counts only once the role has shown that
        // the directory has a cluster (`EventLoop::resume_cluster_version`).
        let setup = self.at_cluster_version(version.min(Some(ClusterVersion::V2)));
        Ok((Setup { data: Some(data), recorded_version: version, ..setup }, recovered))
    }

    /// Has the status and the metrics report a file that the start has found corrupt.
    pub fn report_corruption(&self, file: String) {
        self.scrubs.record_corruption(file);
    }

    /// The role's data shows that the cluster has at least this version.
    #[must_use]
    pub fn at_cluster_version(self, version: Option<ClusterVersion>) -> Setup {
        Setup { version: self.version.max(version), ..self }
    }

    /// Listens, runs `role` until the process is asked to stop, and shuts down cleanly.
    pub fn run<R, S>(self, role: R, storage: S) -> Result<(), Failure>
    where
        R: Role<Message: Payload + Summarize + Send, Record: Send, Timer: Send> + Send + 'static,
        S: Maintenance<R> + Send + 'static,
    {
        self.clone().run_service(self.service(role, storage))
    }

    /// Joins a role and its storage with this configuration.
    pub fn service<R, S>(self, role: R, storage: S) -> Service
    where
        R: Role<Message: Payload + Summarize + Send, Record: Send, Timer: Send> + Send + 'static,
        S: Maintenance<R> + Send + 'static,
    {
        let endpoint = self.endpoint();
        let stored = role.stored_cluster();
        let start: Start = Box::new(move |listener| {
            let settings = self.cluster.settings.clone();
            let mut event_loop = EventLoop::new(self.node, self.cluster, role, storage);
            if let Some(server) = self.server {
                event_loop.tie_to_server(server);
            }
            event_loop.set_data_dir(self.data);
            event_loop.enable_scrubs(&settings, self.scrubs);
            event_loop.resume_placement(settings.placement);
            event_loop.start_watchdog();
            event_loop.resume_cluster_version(self.version, self.recorded_version);

            let inputs = event_loop.inputs().clone();
            (
                Box::pin(event_loop.run_until_reopened(listener)),
                Arc::new(move |why| inputs.send(Input::Stop(why))),
            )
        });
        Service { endpoint, start, stored }
    }

    /// Like [`Setup::run`], for a service that was made from a clone of this.
    pub fn run_service(self, service: Service) -> Result<(), Failure> {
        let loading = self.loading.lock().take();
        let (runtime, listener) = loading
            .map_or_else(|| LoadingPhase::begin(self.endpoint()), Ok)
            .map_err(Failure::fatal)?
            .finish();

        let result = runtime.block_on(async {
            let listener = match listener {
                Some(listener) => listener,
                None => service.endpoint.bind().await?,
            };
            let address = listener.address();
            let (running, stop) = (service.start)(listener);
            shutdown::watch(self.lifeline, &stop)?;
            self.announce(address);

            // Run the loop as a task, not as block_on's future. A reader that wakes a task puts it
            // at the end of the scheduler's queue, behind the readers woken by the same poll, and
            // without a system call. See `event_loop`.
            tokio::spawn(running).await.map_err(Failure::fatal)?.map(drop).map_err(Failure::from)
        });

        synod_link::host::shut_down(runtime);
        result
    }

    pub(crate) fn endpoint(&self) -> Endpoint {
        Endpoint::new(self.node, self.cluster.clone(), self.listen.clone(), &self.host_whitelist)
    }

    fn announce(&self, address: SocketAddr) {
        let version = env!("CARGO_PKG_VERSION");
        info!(%version, %address, cluster = %synod_protocol::printable(&self.cluster.name), "{READY}");
        synod_console::ready();
    }
}
