//! The `synod-gateway` program: serves etcd's API, imports from an etcd, or stands in for one.

use std::process::ExitCode;

use anyhow::{Context, Result, ensure};
use clap::{Parser, Subcommand};
use synod_console::cluster::{ClusterFlags, check_listen};
use synod_console::{Shutdown, eprintln, log};
use synod_gateway::settings::Settings;
use synod_gateway::{ListenConfig, Server};
use synod_import::etcd_client::{ConnectOptions, EtcdClient};
use synod_import::{Import, ImportOptions, compare};
use synod_link::check_gateway_credentials;
use synod_protocol::Cluster;
use synod_protocol::cluster::Protection;
use synod_server::composition::{is_own_address, run_program};
use synod_server::etcd_program;

/// Where clients connect if the cluster file names no gateway.
const DEFAULT_ADDRESS: &str = "127.0.0.1:2379";

/// Serve the etcd API for a Synod cluster, so that `etcdctl` and other etcd clients can use it
#[derive(Debug, Parser)]
#[command(name = "synod-gateway", version, after_help = AFTER_HELP)]
struct Flags {
    #[command(flatten)]
    cluster: ClusterFlags,
    /// Where clients connect [default: the first of the cluster file's `gateways` that is an
    /// address of this host]
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    /// Also serve probes and metrics at this address, over plain HTTP and without authentication
    #[arg(long, value_name = "HOST:PORT")]
    listen_metrics: Option<String>,
    #[command(flatten)]
    settings: Settings,
    /// Validate the flags, the cluster file and the certificates, and exit
    #[arg(long)]
    check_config: bool,
    /// Stop when standard input ends, so that this process doesn't outlive its supervisor
    #[arg(long)]
    lifeline: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

const AFTER_HELP: &str = "synod-gateway --like-etcd FLAGS runs a complete member as a drop-in replacement for etcd, like \
     synod-server --like-etcd. It takes etcd's own flags (--name, --data-dir, --listen-client-urls, \
     ...).\n\nExit codes: 0 stopped as asked, 1 failed, 2 invalid flags or configuration (restarting \
     won't help).";

#[derive(Debug, Subcommand)]
enum Command {
    /// Copy keys and leases from a running etcd, and follow its changes until Ctrl-C, so that
    /// clients can move without a restart. It preserves the revisions, which needs a new cluster.
    /// Exits with code 0 only if the copy is complete
    Import {
        /// The etcd endpoint, such as 10.0.0.7:2379 or https://10.0.0.7:2379, or a comma-separated
        /// list of endpoints
        endpoint: String,
        #[command(flatten)]
        what: ImportOptions,
        #[command(flatten)]
        options: ConnectOptions,
    },
    /// Compare the keys, values, revisions and leases of a running etcd and Synod at one revision,
    /// and list the differences. Changes nothing. Exits with code 1 if there are differences
    Compare {
        /// The etcd endpoint, such as 10.0.0.7:2379 or https://10.0.0.7:2379, or a comma-separated
        /// list of endpoints
        endpoint: String,
        /// Compare only the keys with this prefix, and their leases
        #[arg(default_value = "")]
        prefix: String,
        #[command(flatten)]
        options: ConnectOptions,
        /// Compare the current keys, values and leases only: for an import that couldn't keep the
        /// revisions
        #[arg(long)]
        without_revisions: bool,
        /// Don't fail if etcd requires credentials and Synod doesn't
        #[arg(long)]
        without_authentication: bool,
    },
}

fn main() -> ExitCode {
    if let Some(arguments) = etcd_program::etcd_arguments(std::env::args()) {
        return etcd_program::main("synod-gateway", &arguments);
    }
    let flags: Flags = synod_console::flags::parse();
    match flags.command {
        None => synod_daemon::begin_gateway_log(),
        // An import follows etcd for days, whether or not somebody reads its progress.
        Some(Command::Import { .. }) => {
            log::detach();
            log::detach_stdout();
        }
        Some(Command::Compare { .. }) => {}
    }
    run_program("synod-gateway", run(flags))
}

/// The first address of `gateways` that belongs to this host, so that all hosts can run the same
/// command. If none does, it is the first of all, and the attempt to listen there reports why.
fn default_address(gateways: &[String]) -> &str {
    gateways
        .iter()
        .find(|address| is_own_address(address))
        .or(gateways.first())
        .map_or(DEFAULT_ADDRESS, String::as_str)
}

/// Prints a message of `import`, `compare` or `--check-config`, whatever the log level is.
fn tell_operator(line: &str) {
    eprintln!("{line}");
}

async fn run(flags: Flags) -> Result<()> {
    ensure!(!flags.check_config || flags.command.is_none(), "--check-config can't be used with a subcommand");
    let (mut overrides, _unknown) =
        synod_daemon::tuning_overrides(&[], &Default::default(), std::env::vars_os())?;
    overrides.retain(|it| synod_protocol::cluster::Settings::LOG_KEYS.contains(&it.key.as_str()));
    overrides.extend(synod_console::memory::environment_override());
    let mut cluster = flags.cluster.load(&overrides)?;
    synod_console::request_log::configure(&cluster.settings);
    synod_daemon::fit_to_memory(&mut cluster);

    let file = flags.cluster.cluster.unwrap_or_default();
    if let Some(warning) = synod_console::ClusterSource::warning_for(&cluster, &file) {
        if flags.command.is_some() {
            tell_operator(&format!("warning: {warning}"));
        } else {
            tracing::warn!("{warning}");
        }
    }

    if !matches!(flags.command, Some(Command::Compare { .. })) {
        synod_console::ignore_hangups()?;
    }
    let mut stop = Shutdown::listen()?;
    if flags.lifeline {
        stop.watch_stdin();
    }

    match flags.command {
        Some(Command::Import { endpoint, what, options }) => {
            tell_operator(&format!("importing into the cluster {:?} ({})", cluster.name, file.display()));
            let prepare = async {
                let source = EtcdClient::connect(&endpoint, &options).await?;
                Import::form(&cluster, &source, &what, tell_operator).await?;
                Import::prepare(cluster, source, &what).await
            };
            let mut import =
                stop.run_until_requested(prepare).await.context("stopped before anything was copied")??;
            import.run_until(stop.requested()).await?;
            ensure!(import.is_complete(), "the import is incomplete: don't move any client to Synod yet");
            return Ok(());
        }
        Some(Command::Compare { endpoint, prefix, options, without_revisions, without_authentication }) => {
            let compare = async {
                let source = EtcdClient::connect(&endpoint, &options).await?;
                compare(cluster, &source, prefix.into(), !without_revisions, !without_authentication).await
            };
            let is_same = stop
                .run_until_requested(compare)
                .await
                .context("stopped before the comparison was complete")??;
            ensure!(is_same, "etcd and Synod differ");
            return Ok(());
        }
        None => {}
    }

    let listen = flags.listen.unwrap_or_else(|| default_address(&cluster.gateways).into());
    if cluster.gateway_tls.is_none() {
        check_listen(&cluster, &listen)?;
    }
    check_gateway_credentials(&cluster)?;
    if flags.check_config {
        tell_operator("the configuration is valid");
        return Ok(());
    }

    let mut ports = vec![ListenConfig::new(&cluster, &listen)];
    let mut failure = format!("cannot listen on {listen} (use --listen to choose another address)");
    if let Some(address) = flags.listen_metrics {
        failure = format!(
            "cannot listen on {listen} or {address} (use --listen or --listen-metrics to choose another \
             address)"
        );
        let cluster = Cluster { protection: Protection::Insecure, gateway_tls: None, ..cluster.clone() };
        let mut port = ListenConfig::new(&cluster, &address);
        port.only_health = true;
        ports.push(port);
    }

    let server = Server::bind(&cluster, ports, flags.settings).await;
    let server = server.context(failure)?;

    log::announce(server.invitation());
    synod_console::ready();
    stop.run_until_requested(server.serve()).await;
    server.close();
    Ok(())
}
