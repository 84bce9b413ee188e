//! The program in etcd's place: a [member](synod_member::like_etcd), with the ports for clients
//! that etcd's flags name.

mod ports;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result};
use futures::FutureExt;
use futures::future::BoxFuture;
use synod_console::{fail, log, println};
use synod_daemon::{StartupCheck, check_bindable};
use synod_link::{ExternalCertificates, MissingHosts, check_gateway_credentials};
use synod_member::driver::{Removed, run_like_etcd};
use synod_member::gateway::{Beside, ClientPorts, Gateway};
use synod_member::like_etcd as member;
use synod_member::like_etcd::certificates::{self, CLIENT_TLS_DIR};
pub use synod_member::like_etcd::flag_table;
use synod_member::like_etcd::flags::Flags;
use synod_protocol::Cluster;
use tokio::sync::Mutex;

use crate::composition::{self, Stop, run_program, stop_request};
use crate::server::starting::StartingProbes;
use crate::settings::Settings;
use crate::version::VERSION;

/// The configuration of a member and its gateway.
#[derive(Debug)]
pub struct MemberConfig {
    member: member::MemberConfig,
    gateway: Settings,
    /// Absent if no port for clients uses TLS.
    client_certificates: Option<ExternalCertificates>,
    sources: Sources,
}

/// The arguments and environment variables that a configuration was read from.
#[derive(Clone)]
struct Sources {
    arguments: Vec<String>,
    variables: BTreeMap<String, String>,
}

/// Prints no field, because variables may contain secrets.
impl std::fmt::Debug for Sources {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sources").finish_non_exhaustive()
    }
}

impl MemberConfig {
    /// Reads etcd's arguments and the environment.
    ///
    /// # Errors
    /// If one is wrong, or can't be obeyed and mustn't be ignored.
    pub fn read(arguments: &[String], variables: &BTreeMap<String, String>) -> Result<MemberConfig> {
        let mut member = member::MemberConfig::read(arguments, variables)?;
        member.warnings.extend(ports::rules(&member.flags).1);
        let ports = ports::ports(&member.flags, &Cluster::example((1, 1, 1), ""), Path::new(""))?;
        let has_tls = ports.iter().any(|port| port.cluster.gateway_tls.is_some());
        let client_certificates = has_tls.then(|| certificates::for_clients(&member.flags)).transpose()?;
        let sources = Sources { arguments: arguments.into(), variables: variables.clone() };
        Ok(MemberConfig { gateway: ports::settings(&member.flags)?, member, client_certificates, sources })
    }

    /// Runs the checks of a start, and logs its warnings. It opens no port and writes no file.
    async fn check(&self) -> Result<()> {
        let flags = &self.member.flags;
        let cluster = member::check::check(&self.member)?;
        ports::warn_of_caps(flags, &cluster);
        // This warns of an unusable key file.
        ports::tokens(flags);

        // Only warn, because the check may run on another host, or before a virtual IP is up.
        for address in member::check::listen_addresses(flags) {
            if let Err(error) = check_bindable(&address).await {
                tracing::warn!(%error, "the member couldn't start on this host now");
            }
        }
        self.check_client_certificates()
    }

    fn check_client_certificates(&self) -> Result<()> {
        let Some(external) = &self.client_certificates else { return Ok(()) };
        external.check_as_gateway().context("can't use the certificates for client connections")?;
        external.usage_defect().map_or(Ok(()), composition::refuse_usage)?;
        let missing =
            MissingHosts::in_file(&external.identity[0], &self.member.flags.advertise_client_urls.0);
        missing.map_or(Ok(()), composition::judge_missing_hosts)
    }

    /// Lets the running member read its configuration again and check it, until the result is
    /// dropped. Returns `None` if the config file isn't a regular file, because a pipe can't be
    /// read again.
    fn register_check(&self) -> Option<Arc<StartupCheck>> {
        if self.member.flags.config_path.as_ref().is_some_and(|path| !path.is_file()) {
            return None;
        }

        let sources = self.sources.clone();
        let running = member::check::Identity::of(&self.member);
        let loaded_certificates = self.client_certificates.clone();
        let advertised = self.member.flags.advertise_client_urls.0.clone();
        let check = move || -> Result<Vec<String>> {
            let next = MemberConfig::read(&sources.arguments, &sources.variables)?;
            let added_addresses = member::check::check_restart(&next.member, &running)?;

            // The gateway itself reports on the certificates and URLs that it is using.
            if next.client_certificates != loaded_certificates
                || next.member.flags.advertise_client_urls.0 != advertised
            {
                next.check_client_certificates()?;
            }
            Ok(added_addresses)
        };

        Some(StartupCheck::register(move || {
            let check = check.clone();
            let checks = async move {
                let read = move || check().map_err(|error| format!("{error:#}"));
                for address in StartupCheck::read_files(read).await? {
                    check_bindable(&address).await?;
                }
                Ok(None)
            };
            checks.boxed()
        }))
    }
}

/// The arguments for etcd, if the first argument is `--like-etcd` or this program is named `etcd`.
pub fn etcd_arguments(mut arguments: impl Iterator<Item = String>) -> Option<Vec<String>> {
    let is_named = Path::new(&arguments.next()?).ends_with("etcd");
    let mut arguments = arguments.peekable();
    (arguments.next_if_eq("--like-etcd").is_some() || is_named).then(|| arguments.collect())
}

/// The whole of the program `name`, with etcd's arguments.
pub fn main(name: &str, arguments: &[String]) -> ExitCode {
    let has = |flag| arguments.iter().any(|one| one.starts_with('-') && one.trim_start_matches('-') == flag);
    if has("version") {
        println!("etcd Version: {VERSION}\nSynod Version: {}", env!("CARGO_PKG_VERSION"));
        return ExitCode::SUCCESS;
    }
    if has("help") || has("h") {
        println!(
            "Runs Synod as a drop-in replacement for etcd, with etcd's flags, ETCD_ variables or config \
             file.\n\n  --check-config\n      Validates flags, files and certificates, and exits. It \
             opens no port and writes nothing.\n  --heal-after DURATION\n      Lets the member replace \
             its own disk: a corrupt one at once, an empty one after this time.\n{}",
            flag_table::as_help()
        );
        return ExitCode::SUCCESS;
    }
    log::detach();
    run_program(name, async {
        let text = |os: std::ffi::OsString| os.to_string_lossy().into_owned();
        let variables = std::env::vars_os().filter(|(_, value)| !value.is_empty());
        let variables = variables.map(|(name, value)| (text(name), text(value))).collect();
        let mut config = MemberConfig::read(arguments, &variables).context("can't start")?;
        config.member.begin_logging(&variables)?;
        if config.member.flags.check_config.is_on() {
            config.check().await.context("the configuration is not valid")?;
            tracing::info!("the configuration is valid");
            return Ok(());
        }

        match run(config, stop_request(false)?).await {
            // As with etcd, that is no failure, so its units don't restart the member.
            Err(error) if error.is::<Removed>() => {
                fail(name, error.as_ref());
                Ok(())
            }
            ended => ended,
        }
    })
}

/// Runs one member until `stop` completes.
///
/// # Errors
/// If it can't start or go on, or has been removed.
pub fn run(config: MemberConfig, stop: Stop) -> BoxFuture<'static, Result<()>> {
    let check = config.register_check();
    let ports = FlagPorts {
        _check: check,
        flags: config.member.flags.clone(),
        settings: config.gateway,
        starting: Mutex::default(),
    };
    run_like_etcd(config.member, Box::new(ports), stop)
}

struct FlagPorts {
    /// Keeps the startup checks registered for as long as the member runs.
    _check: Option<Arc<StartupCheck>>,
    flags: Flags,
    settings: Settings,
    /// The directory of the certificates, and what answers at the metrics URLs until all are open.
    starting: Mutex<(PathBuf, StartingProbes)>,
}

impl ClientPorts for FlagPorts {
    fn on_starting<'a>(&'a self, home: &'a Path, why: &'static str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (keys, probes) = &mut *self.starting.lock().await;
            *keys = home.join(CLIENT_TLS_DIR);
            let ports = ports::ports(&self.flags, &Cluster::example((1, 1, 1), ""), keys)?;
            if let Some(port) = ports.iter().find(|port| port.cluster.gateway_tls.is_some()) {
                certificates::install_for_clients(&self.flags, keys)?;
                check_gateway_credentials(&port.cluster)
                    .context("can't use the certificates for client connections")?;
            }
            probes.close().await;
            for port in ports.into_iter().filter(|port| port.only_health) {
                let context = format!("cannot listen for health checks on {}", port.address);
                probes.listen(port, why).await.context(context)?;
            }
            Ok(())
        })
    }

    fn open(&self, beside: Beside) -> BoxFuture<'_, Result<Box<dyn Gateway>>> {
        Box::pin(async move {
            let (keys, probes) = &mut *self.starting.lock().await;
            let ports = ports::ports(&self.flags, &beside.cluster, keys)?;
            ports::warn_of_caps(&self.flags, &beside.cluster);
            probes.close().await;
            composition::open(ports, &self.settings, ports::tokens(&self.flags), beside).await
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_mode_is_selected_by_flag_or_program_name() {
        let etcd_arguments = |line: &str| etcd_arguments(line.split(' ').map(String::from));
        assert_eq!(etcd_arguments("synod-gateway --listen x"), None);
        assert_eq!(etcd_arguments("synod-gateway --like-etcd -h").unwrap(), ["-h"]);
        assert_eq!(etcd_arguments("/bin/etcd -h").unwrap(), ["-h"]);
    }
}
