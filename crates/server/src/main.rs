//! `synod-server`: a host's acceptor, proposer, learner and gateway in one process. This file turns
//! the program's flags into a `ServerPlan`, which the library then runs.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result};
use clap::{CommandFactory, Parser};
use synod_console::cluster::{ClusterFileError, ClusterFlags};
use synod_console::{local_cluster, log};
use synod_daemon::{Failure, LogFormat};
use synod_gateway::settings::Settings;
use synod_journal::directory::{Readers, replace};
use synod_protocol::cluster::{Override, Settings as FileSettings, tables};
use synod_protocol::{ClientId, Cluster, NodeId};
use synod_server::composition::{self, Engine, run_program, stop_request};
use synod_server::from_file::{
    Directories, HostRoles, RoleFinder, Selection, ServerFlags, ServerPlan, check_roles, plaintext_address,
};
use synod_server::{etcd_program, run_found_roles};
use tracing::{info, warn};

const PROGRAM: &str = "synod-server";
/// The addresses of the local cluster that runs when no cluster file is given.
const LOCAL_ADDRESS: &str = "127.0.0.1:7101";
const LOCAL_GATEWAY: &str = "127.0.0.1:2379";

const AFTER_HELP: &str = "Examples:\n  synod-server\n  synod-server --cluster cluster.toml --data-dir /var/lib/synod \
 --new-cluster\n\nWithout a cluster file, the server runs a single-host cluster on loopback, with \
 its data in ~/.local/share/synod/server.\n\nWith --like-etcd as its first argument, or under the \
 name etcd, it takes etcd's flags instead: see --like-etcd --help.\n\nSIGTERM and SIGINT drain the \
 gateway, transfer leadership, and stop the roles. If one role's data is unusable, only that role \
 stops. Exit codes: 0 stopped as asked, 1 failed, 2 invalid configuration, 3 no role can run. After \
 2 and 3, follow the error's advice before you restart it.";

/// Synod's server: a host's acceptor, proposer, learner and gateway in one process
#[derive(Debug, Parser)]
#[command(name = PROGRAM, version, about = "Synod's server: a host's acceptor, proposer, learner and gateway in one process", long_about = None, after_help = AFTER_HELP)]
struct Flags {
    #[command(flatten)]
    cluster: ClusterFlags,
    #[command(flatten)]
    selection: Selection,
    /// Data directory, with a subdirectory for each role, such as a1 and l1; created if missing
    #[arg(long, env = "SYNOD_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Separate data directory for the acceptor, like synod-acceptor's --data-dir
    #[arg(long, env = "SYNOD_ACCEPTOR_DIR", value_name = "DIR")]
    acceptor_dir: Option<PathBuf>,
    /// Separate data directory for the learner, like synod-learner's --data-dir
    #[arg(long, env = "SYNOD_LEARNER_DIR", value_name = "DIR")]
    learner_dir: Option<PathBuf>,
    /// Form the cluster, once all its acceptors answer and none belongs to a cluster. The flag can
    /// stay set on later starts, but remove it before a restore
    #[arg(long, env = "SYNOD_NEW_CLUSTER")]
    new_cluster: bool,
    /// The storage quota of a cluster that this server forms, or 0 for none. An existing cluster
    /// keeps its quota
    #[arg(long, env = "SYNOD_INITIAL_QUOTA_BYTES", value_name = "BYTES", default_value_t = 0)]
    initial_quota_bytes: u64,
    /// Let the server replace its own acceptor's disk: a corrupt one at once, an empty one after
    /// this time, such as 10m. The default is heal_after in the cluster file, or else off
    #[arg(long, env = "SYNOD_HEAL_AFTER", value_name = "DURATION")]
    heal_after: Option<String>,
    /// Storage engine. `auto` keeps the engine that the directory already uses, starts a new one in
    /// memory, and moves to disk before memory runs out. `disk` permanently converts a directory of
    /// the memory engine
    #[arg(long, env = "SYNOD_ENGINE", value_enum, default_value_t = Engine::Auto)]
    engine: Engine,
    /// Set a tuning key, overriding the environment and the cluster file; may be repeated.
    /// synod-learner --help lists the keys
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Format of log lines on standard error
    #[arg(long, env = "SYNOD_LOG_FORMAT", value_enum, default_value_t = LogFormat::Text)]
    log_format: LogFormat,
    /// Log level: error, warn, info, debug, trace, or per module (info,synod_proposer=debug)
    #[arg(long, env = "SYNOD_LOG", value_name = "FILTER", default_value = "info")]
    log: String,
    /// Validate the flags, the cluster file and the certificates, and exit. Opens no ports
    /// and writes no files
    #[arg(long)]
    check_config: bool,
    /// Stop when standard input closes, so that this process doesn't outlive its supervisor
    #[arg(long)]
    lifeline: bool,
    #[command(flatten, next_help_heading = "The gateway")]
    gateway_settings: Settings,
}

fn main() -> ExitCode {
    if let Some(arguments) = etcd_program::etcd_arguments(std::env::args()) {
        return etcd_program::main(PROGRAM, &arguments);
    }

    let mut flags: Flags = synod_console::flags::parse();
    log::detach();
    run_program(PROGRAM, async {
        synod_daemon::begin_server(&flags.log, flags.log_format)?;
        if let Some(member) =
            flags.data_dir.as_ref().map(|directory| directory.join("member")).filter(|it| it.exists())
        {
            let text = format!(
                "{} contains the data of a server in etcd mode\nhint: pass --like-etcd as the first argument, followed by etcd's flags",
                member.display()
            );
            return Err(Failure::configuration(text).into());
        }

        if flags.check_config {
            let (cluster, _) = flags.load()?;
            let plan = flags.plan(&cluster, flags.finder(&cluster).await.roles()?)?;
            plan.check_advertised_hosts()?;
            info!("the configuration is valid");
            return Ok(());
        }

        // Without a cluster file, run a local cluster. Its directory stays locked as long as
        // `_claim` lives.
        let _claim =
            if flags.cluster.cluster.is_none() { Some(flags.use_local_cluster().await?) } else { None };
        let (cluster, overrides) = flags.load()?;
        let _check = ServerFlags {
            cluster: flags.cluster.clone(),
            overrides,
            selection: flags.selection.clone(),
            directories: flags.directories(),
        }
        .register_check();
        let finder = flags.finder(&cluster).await;
        let stop = stop_request(flags.lifeline)?;
        run_found_roles(finder, Box::new(move |found| flags.plan(&cluster, found)), stop).await
    })
}

impl Flags {
    /// Switches these flags to a cluster of one host on loopback, and writes that cluster's file if
    /// it doesn't exist yet. Returns the lock on the cluster's directory. The `synod` command finds
    /// the cluster for as long as that lock is held.
    async fn use_local_cluster(&mut self) -> Result<File> {
        // Don't start a local cluster if one of these flags is set. They suggest that the operator
        // meant to pass a cluster file, and forgot it.
        if self.selection.names_roles()
            || self.new_cluster
            || self.acceptor_dir.is_some()
            || self.learner_dir.is_some()
        {
            return Err(ClusterFileError::Unnamed.into());
        }

        let directory = self.data_dir.clone().or_else(local_cluster::server_directory);
        let directory =
            directory.ok_or_else(|| Failure::configuration("cannot choose a data directory, because this user has no home directory\nhint: pass --data-dir DIR"))?;
        let claim = local_cluster::claim(&directory)
            .with_context(|| format!("cannot use {}", directory.display()))?;
        let claim =
            claim.with_context(|| format!("a cluster is already running in {}", directory.display()))?;

        let file = directory.join(local_cluster::FILE);
        if !file.exists() {
            // Refuse too if the directory has subdirectories of roles, such as `a1`. They probably
            // belong to a cluster whose file the operator forgot to pass.
            let mut names = directory.read_dir()?.flatten().map(|entry| entry.file_name());
            if names.any(|name| synod_admin::membership::parse_node(&name.to_string_lossy()).is_ok()) {
                return Err(ClusterFileError::Unnamed.into());
            }

            let address = self.selection.listen().unwrap_or(LOCAL_ADDRESS).replace("0.0.0.0:", "127.0.0.1:");
            let gateway = self.selection.gateway_or(LOCAL_GATEWAY);
            let gateways = Vec::from_iter(gateway.map(|it| plaintext_address(it).unwrap_or(it)));
            let text = format!(
                "name = \"local\"\ngateways = {gateways:?}\n{}",
                tables((1, 1, 1), |_| address.clone())
            );
            Cluster::parse(&text, &[]).map_err(Failure::configuration)?;

            // Check that the ports are free before writing the file. Later starts reuse the file,
            // so a port conflict would otherwise become permanent.
            let listen = self.selection.listen().unwrap_or(LOCAL_ADDRESS);
            composition::check_port(listen, "--listen").await?;
            for gateway in gateways.iter().filter(|gateway| !gateway.contains("://")) {
                composition::check_port(gateway, "--gateway").await?;
            }

            replace(&file, text.as_bytes(), Readers::All)
                .with_context(|| format!("cannot write {}", file.display()))?;
        }

        info!(cluster_file = %file.display(), "running a single-host cluster");
        self.cluster.cluster = Some(file);
        self.data_dir = Some(directory);
        self.new_cluster = true;
        Ok(claim)
    }

    /// Loads the cluster file with the overrides from flags and environment variables, and applies
    /// its process-wide settings. Also returns those overrides.
    fn load(&self) -> Result<(Cluster, Vec<Override>)> {
        let command = Flags::command();
        let variables = command.get_arguments().filter_map(|argument| argument.get_env()?.to_str());
        let known: BTreeSet<String> = variables.chain(["SYNOD_ENDPOINTS"]).map(Into::into).collect();
        let (mut overrides, unknown) =
            synod_daemon::tuning_overrides(&self.set, &known, std::env::vars_os()).map_err(Failure::from)?;
        if let Some(value) = self.heal_after.clone().filter(|value| !value.is_empty()) {
            // Later overrides win, so insert this one at the front to let `--set` win. The value
            // may come from an environment variable, which must not take precedence over a flag.
            let source_name = "--heal-after or SYNOD_HEAL_AFTER".into();
            overrides.insert(0, Override { source_name, key: FileSettings::HEAL_KEY.into(), value });
        }

        let mut cluster = self.cluster.load(&overrides)?;
        cluster.settings.initial_quota_bytes = self.initial_quota_bytes;
        synod_daemon::fit_to_memory(&mut cluster);
        synod_daemon::warn_of_settings(&cluster, &unknown);
        synod_console::request_log::configure(&cluster.settings);
        Ok((cluster, overrides))
    }

    fn directories(&self) -> Directories {
        Directories {
            data: self.data_dir.clone(),
            acceptor: self.acceptor_dir.clone(),
            learner: self.learner_dir.clone(),
        }
    }

    async fn finder(&self, cluster: &Cluster) -> RoleFinder {
        RoleFinder::new(cluster.clone(), self.selection.clone(), self.directories()).await
    }

    /// Checks the addresses, certificates and directories of the roles that were `found` for this
    /// host, and builds the server's plan.
    fn plan(&self, cluster: &Cluster, found: HostRoles) -> Result<ServerPlan> {
        check_roles(cluster, &found)?;
        let HostRoles { roles, gateway } = found;
        for role in roles.iter().filter(|role| !matches!(role.node, NodeId::Proposer(_))) {
            synod_daemon::refuse_tmpfs(&role.directory, self.data_dir.as_ref().unwrap_or(&role.directory))?;
        }

        // In a cluster with TLS, forming the cluster requires a client certificate. If this server
        // has none, it leaves the formation to another server.
        let mut is_new_cluster = self.new_cluster;
        if is_new_cluster && let Err(error) = synod_link::certificate_expiry(cluster, ClientId(0).into()) {
            warn!(
                %error,
                "not forming the cluster from this server; a server that has client.pem must form it"
            );
            is_new_cluster = false;
        }

        Ok(ServerPlan {
            cluster: cluster.clone(),
            roles,
            engine: self.engine,
            gateway,
            gateway_settings: self.gateway_settings.clone(),
            is_new_cluster,
        })
    }
}
