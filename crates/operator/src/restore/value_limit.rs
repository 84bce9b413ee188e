//! Restores the limit on the size of a value. An operator may have raised that limit in the
//! backed-up cluster. The new cluster's limit must then be raised too, before the keys are
//! restored.

use synod_client::Client;
use synod_protocol::ClusterVersion;
use synod_protocol::cluster::Limits;
use synod_protocol::command::{AdminCommand, Refusal};

use super::RestoreError;
use super::pipeline::Progress;
use crate::report::Report;

/// Fails if the backup needs a higher limit than `limits`, but the cluster can't raise its limit
/// because its cluster version is below 6. Changes nothing.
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

/// Raises the limit. If the cluster version is too low for that, only warns. The restore can still
/// go on, because [`check_version`] has ensured that all values fit the existing limit.
pub(super) async fn raise(
    client: &Client,
    value_bytes: u64,
    progress: &mut Progress<impl Report>,
) -> Result<(), RestoreError> {
    match progress.retry(|| client.raise_value_limit(value_bytes)).await {
        Ok(in_force) => progress.report(&format!("raised the value size limit to {in_force} bytes")),
        Err(RestoreError::Refused(Refusal::Unsound)) => progress.warn(&format!(
            "the backup's value size limit was not restored, because it needs cluster version 6; run `synod \
             admin upgrade`, then `synod admin limit --value-bytes {value_bytes}`"
        )),
        Err(error) => return Err(error),
    }
    Ok(())
}
