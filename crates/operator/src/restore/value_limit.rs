//! Carries a raised limit of values from a backup into the new cluster, ahead of the keys.

use synod_client::Client;
use synod_protocol::ClusterVersion;
use synod_protocol::cluster::Limits;
use synod_protocol::command::{AdminCommand, Refusal};

use super::RestoreError;
use super::pipeline::Progress;
use crate::report::Report;

/// Refuses a cluster whose version can't raise `limits` for the longest value. Changes nothing.
pub(super) async fn check_version(
    client: &Client,
    limits: &Limits,
    longest_value: u64,
    progress: &mut Progress<impl Report>,
) -> Result<(), RestoreError> {
    if longest_value <= limits.value_bytes {
        return Ok(());
    }

    let command = AdminCommand::ConfirmVersion(ClusterVersion::V6);
    match progress.retry(|| client.administer(&command)).await {
        Err(RestoreError::Refused(Refusal::Unsound)) => {
            Err(RestoreError::TooLong { what: "value", found: longest_value, limit: limits.value_bytes })
        }
        confirmed => confirmed,
    }
}

/// Raises the limit. A cluster that can't keeps its own, which all values fit by [`check_version`].
pub(super) async fn raise(
    client: &Client,
    value_bytes: u64,
    progress: &mut Progress<impl Report>,
) -> Result<(), RestoreError> {
    match progress.retry(|| client.raise_value_limit(value_bytes)).await {
        Ok(in_force) => progress.report(&format!("the limit of a value is raised to {in_force} bytes")),
        Err(RestoreError::Refused(Refusal::Unsound)) => progress.warn(&format!(
            "the backup's limit of a value needs cluster version 6, and isn't restored: after `synod admin upgrade`, run \
             `synod admin limit --value-bytes {value_bytes}`"
        )),
        Err(error) => return Err(error),
    }
    Ok(())
}
