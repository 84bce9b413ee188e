//! The verdicts of `--check-config` on the certificate that a gateway shows to its clients.

use anyhow::Result;
use synod_link::MissingHosts;

/// Fails with the `defect` of a gateway's certificate that isn't meant for a server.
pub(crate) fn refuse_usage(defect: String) -> Result<()> {
    anyhow::bail!(defect + ", so clients would refuse it\nhint: issue it again with serverAuth")
}

/// Fails if clients would refuse the gateway's certificate at every advertised URL. If only some
/// hosts are missing, logs a warning, because a load balancer may answer for those.
pub(crate) fn judge_missing_hosts(missing: MissingHosts) -> Result<()> {
    anyhow::ensure!(
        !missing.are_all_missing,
        "{missing}, so clients would refuse it\nhint: add the host to the certificate, or correct --advertise-client-urls"
    );
    tracing::warn!(error = %missing, "clients would refuse the certificate at some advertised URLs");
    Ok(())
}
