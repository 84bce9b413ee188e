//! Runs the checks of a member and of its gateway: once for `--check-config`, and repeatedly while
//! the member runs, to find out whether it could restart.

use std::sync::Arc;

use anyhow::{Context, Result};
use futures::FutureExt;
use synod_daemon::{StartupCheck, check_bindable};
use synod_link::MissingHosts;

use super::config::MemberConfig;
use super::{check, ports};
use crate::composition::{judge_missing_hosts, refuse_usage};

/// Runs the checks of a start, and logs its warnings. It opens no port and writes no file.
pub(crate) async fn check_start(config: &MemberConfig) -> Result<()> {
    let flags = &config.flags;
    let cluster = check::check(config)?;
    ports::warn_of_caps(flags, &cluster);
    // This warns of an unusable key file.
    ports::tokens(flags);

    // Only warn, because the check may run on another host, or before a virtual IP is up.
    for address in check::listen_addresses(flags) {
        if let Err(error) = check_bindable(&address).await {
            tracing::warn!(%error, "the member couldn't start on this host now");
        }
    }
    check_client_certificates(config)
}

fn check_client_certificates(config: &MemberConfig) -> Result<()> {
    let Some(external) = &config.client_certificates else { return Ok(()) };
    external.check_as_gateway().context("can't use the certificates for client connections")?;
    external.usage_defect().map_or(Ok(()), refuse_usage)?;
    let missing = MissingHosts::in_file(&external.identity[0], &config.flags.advertise_client_urls.0);
    missing.map_or(Ok(()), judge_missing_hosts)
}

/// Lets the running member read its configuration again and check it, until the result is
/// dropped. Returns `None` if the config file isn't a regular file, because a pipe can't be
/// read again.
pub(crate) fn register(config: &MemberConfig) -> Option<Arc<StartupCheck>> {
    if config.flags.config_path.as_ref().is_some_and(|path| !path.is_file()) {
        return None;
    }

    let sources = config.sources.clone();
    let running = check::Identity::of(config);
    let loaded_certificates = config.client_certificates.clone();
    let advertised = config.flags.advertise_client_urls.0.clone();
    let check = move || -> Result<Vec<String>> {
        let next = MemberConfig::read(&sources.arguments, &sources.variables)?;
        let added_addresses = check::check_restart(&next, &running)?;

        // The gateway itself reports on the certificates and URLs that it is using.
        if next.client_certificates != loaded_certificates || next.flags.advertise_client_urls.0 != advertised
        {
            check_client_certificates(&next)?;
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
