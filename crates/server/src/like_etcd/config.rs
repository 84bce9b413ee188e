//! The configuration of a member in etcd mode. It is read from the member's flags and environment
//! variables, and is validated before anything starts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use clap::ValueEnum;
use synod_daemon::{Failure, LogFormat};
use synod_gateway::settings::Settings;
use synod_gateway::syntax::is_https;
use synod_link::ExternalCertificates;
use synod_protocol::Cluster;
use synod_protocol::cluster::{Override, parse_delay};
use tracing::{info, warn};

use super::compaction::AutoCompaction;
use super::flag_types::{ClusterState, LogLevel, LogStyle, QuotaBytes};
use super::flags::Flags;
use super::log_outputs::LogOutputs;
use super::{certificates, plan, ports};
use crate::composition::Engine;

/// The range that Synod allows for `election_timeout_ms`. `--election-timeout` is clamped to it.
const MIN_ELECTION_MS: usize = 50;
const MAX_ELECTION_MS: usize = 10_000;
const AWAIT_RESTORE: &str = "SYNOD_AWAIT_RESTORE";

/// The configuration of a member.
#[derive(Debug)]
pub struct MemberConfig {
    /// The values of etcd's flags.
    pub flags: Flags,
    /// The warnings to log about flags that are ignored or adjusted.
    pub warnings: Vec<String>,
    pub(super) data_dir: PathBuf,
    /// Whether the member joins a running cluster if it has no data
    /// (`--initial-cluster-state existing`).
    pub(super) joins: bool,
    /// Whether a cluster that this member forms serves nothing until `synod restore` has loaded it.
    pub(super) awaits_restore: bool,
    /// The peer URLs at which other members reach this member, according to the flags.
    pub(super) peer_urls: Vec<String>,
    /// The values that replace the defaults of Synod's settings. They come from `SYNOD_*` variables
    /// and from etcd's flags.
    pub(super) overrides: Vec<Override>,
    pub(super) engine: Engine,
    pub(super) max_learners: usize,
    /// The storage quota in bytes, or 0 for none.
    pub(super) quota_bytes: u64,
    pub(super) compaction: Option<AutoCompaction>,
    pub(super) heal_after: Option<Duration>,
    pub(super) gateway: Settings,
    /// Absent if no port for clients uses TLS.
    pub(super) client_certificates: Option<ExternalCertificates>,
    pub(super) sources: Sources,
}

/// The arguments and environment variables that a configuration was read from.
#[derive(Clone)]
pub(super) struct Sources {
    pub(super) arguments: Vec<String>,
    pub(super) variables: BTreeMap<String, String>,
}

/// Prints no field, because variables may contain secrets.
impl std::fmt::Debug for Sources {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sources").finish_non_exhaustive()
    }
}

impl MemberConfig {
    /// Reads the configuration from etcd's command-line arguments and the environment variables.
    ///
    /// # Errors
    /// If a setting is invalid, or if it is unsupported and ignoring it would be unsafe.
    pub fn read(arguments: &[String], variables: &BTreeMap<String, String>) -> Result<MemberConfig> {
        let (flags, mut warnings) = Flags::read(arguments, variables.clone().into_iter())?;
        let environment = variables.iter().map(|(name, value)| (name.into(), value.into()));
        let (mut overrides, other_variables) =
            synod_daemon::tuning_overrides(&[], &BTreeSet::new(), environment).map_err(Failure::from)?;
        warnings.extend(warning_of_ignored(other_variables, variables, &flags));

        if let Some(ms @ 1..) = flags.election_timeout.or_warn(&mut warnings) {
            let used_ms = ms.clamp(MIN_ELECTION_MS, MAX_ELECTION_MS);
            if used_ms != ms {
                let capped = format!(
                    "--election-timeout is outside the supported range; using election_timeout_ms = {used_ms}"
                );
                warnings.push(flags.cite("election-timeout", capped));
            }

            // Later overrides win. Insert this one first, so that a `SYNOD_*` variable for the same
            // key takes precedence.
            overrides.insert(
                0,
                Override {
                    source_name: "--election-timeout".into(),
                    key: "election_timeout_ms".into(),
                    value: used_ms.to_string(),
                },
            );
        }

        // etcd logs a request that exceeds either of these thresholds. Synod has only one, so it
        // uses the lower value. As in etcd, 0 counts as not set.
        let thresholds = [&flags.warning_apply_duration, &flags.warning_unary_request_duration];
        let thresholds = thresholds.into_iter().filter_map(|flag| flag.or_warn(&mut warnings));
        if let Some(threshold) = thresholds.filter(|threshold| !threshold.is_zero()).min() {
            let source_name = "--warning-apply-duration or --warning-unary-request-duration".into();
            let value = threshold.as_millis().clamp(1, u64::MAX.into()).to_string();
            overrides.insert(0, Override { source_name, key: "slow_request_ms".into(), value });
        }

        let peer_urls = flags.listen_peer_urls.or("");
        let is_also_plain =
            |url: &str| peer_urls.iter().any(|other| !is_https(other) && plan::share_port(url, other));
        if peer_urls.iter().any(|url| is_https(url) && is_also_plain(url)) {
            let why = "one port can't serve both HTTP and HTTPS, so peers must use HTTPS";
            warnings.push(flags.cite("listen-peer-urls", why));
        }

        let variable = variables.get("SYNOD_HEAL_AFTER").map_or("", String::as_str);
        let heal_after = match &flags.heal_after {
            Some(text) => parse_delay(text).map_err(|why| anyhow!("--heal-after: {why}"))?,
            None => parse_delay(variable).map_err(|why| anyhow!("SYNOD_HEAL_AFTER: {why}"))?,
        };

        let data_dir = flags.data_dir.clone().unwrap_or_else(|| format!("{}.etcd", plan::name(&flags)));
        warnings.extend(ports::rules(&flags).1);
        let client_ports = ports::ports(&flags, &Cluster::example((1, 1, 1), ""), Path::new(""))?;
        let has_tls = client_ports.iter().any(|port| port.cluster.gateway_tls.is_some());
        Ok(MemberConfig {
            data_dir: std::path::absolute(data_dir)?,
            joins: flags.initial_cluster_state == Some(ClusterState::Existing),
            awaits_restore: match variables.get(AWAIT_RESTORE).map_or("", String::as_str) {
                "1" | "true" => true,
                "" | "0" | "false" => false,
                _ => bail!("{AWAIT_RESTORE} must be 1 or 0"),
            },
            peer_urls: plan::peer_urls(&flags),
            overrides,
            engine: choice(variables, "SYNOD_ENGINE")?.unwrap_or(Engine::Auto),
            max_learners: flags.max_learners.unwrap_or(1),
            quota_bytes: flags.quota_backend_bytes.map_or(0, |QuotaBytes(bytes)| bytes),
            compaction: AutoCompaction::of(&flags)?,
            heal_after,
            client_certificates: has_tls.then(|| certificates::for_clients(&flags)).transpose()?,
            gateway: ports::settings(&flags)?,
            sources: Sources { arguments: arguments.into(), variables: variables.clone() },
            flags,
            warnings,
        })
    }

    /// Initializes logging for the process.
    pub fn begin_logging(&mut self, variables: &BTreeMap<String, String>) -> Result<()> {
        let level = match self.flags.log_level.or_warn(&mut self.warnings) {
            Some(LogLevel::Info) | None => "info",
            Some(LogLevel::Warn) => "warn",
            Some(LogLevel::Error) => "error",
        };
        let asked = match self.flags.log_format.or_warn(&mut self.warnings) {
            Some(LogStyle::Text) | None => LogFormat::Text,
            Some(LogStyle::Json) => LogFormat::Json,
        };
        let format = choice(variables, "SYNOD_LOG_FORMAT")?.unwrap_or(asked);
        let filter = |level| variables.get("SYNOD_LOG").map_or(level, String::as_str);

        // `--check-config` creates no log file, and shows its warnings regardless of `--log-level`.
        if self.flags.check_config.is_on() {
            return Ok(synod_daemon::begin_server(filter("info"), LogFormat::Text)?);
        }

        let mut outputs = LogOutputs::open(&self.flags, &mut self.warnings);
        if !outputs.is_only_stderr() {
            synod_console::log::redirect(Box::new(move |line| outputs.write(line)));
        }
        Ok(synod_daemon::begin_server(filter(level), format)?)
    }

    /// Logs the flags that are ignored, and the flags that are a security risk.
    pub(crate) fn warn(&self) {
        for warning in &self.warnings {
            warn!(reason = %synod_protocol::printable(warning), "a setting may not have the intended effect");
        }
        for (name, reason) in &self.flags.meaningless {
            let flag = format!("--{name}");
            info!(%flag, reason, "ignoring a flag that does not apply to Synod");
        }
        if let Some(url) = plan::exposed_url(&self.flags) {
            warn!(
                %url,
                "a URL that other hosts can reach isn't encrypted: anyone on that network can read values and passwords, and can impersonate a member at a peer URL without certificates"
            );
        } else if self.flags.insecure.is_on() {
            warn!(
                "--insecure is set: anyone who reaches a peer URL without certificates can impersonate a member, and read and change all data"
            );
        }
    }

    pub(crate) fn forces_new_cluster(&self) -> bool {
        self.flags.force_new_cluster.is_on()
    }
}

/// Returns a warning that lists the `SYNOD_*` variables that have no effect, if there are any. The
/// warning omits their values, which may be secrets. `others` are the names of the `SYNOD_*`
/// variables that don't match a setting or a tuning key.
fn warning_of_ignored(
    mut others: Vec<String>,
    variables: &BTreeMap<String, String>,
    flags: &Flags,
) -> Option<String> {
    others.retain(|name| match name.as_str() {
        "SYNOD_ENGINE" | "SYNOD_LOG" | "SYNOD_LOG_FORMAT" | AWAIT_RESTORE => false,
        // Warn of the value `true` if a flag has overridden it. Other values either mean false, or
        // get a separate warning in `flag_sources`.
        "SYNOD_INSECURE" => variables[name] == "true" && !flags.insecure.is_on(),
        _ => true,
    });

    // `--heal-after` and `ETCD_HEAL_AFTER` take precedence over `SYNOD_HEAL_AFTER`.
    if flags.heal_after.is_some() && variables.contains_key("SYNOD_HEAL_AFTER") {
        others.push("SYNOD_HEAL_AFTER".into());
    }

    (!others.is_empty()).then(|| {
        format!("ignoring environment variables that etcd mode doesn't support or that a flag overrides: {others:?}")
    })
}

fn choice<T: ValueEnum>(variables: &BTreeMap<String, String>, name: &str) -> Result<Option<T>> {
    variables
        .get(name)
        .map(|text| T::from_str(text, false).map_err(|why| anyhow!("{name}: {why}")))
        .transpose()
}
