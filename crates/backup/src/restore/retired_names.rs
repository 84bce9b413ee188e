//! Restores the names of removed users, so that their certificates stay invalid in the new cluster.

use synod_client::Client;
use synod_protocol::command::Refusal;
use synod_protocol::rights::{RetiredNames, RightsChange};

use super::RestoreError;
use super::pipeline::Progress;
use crate::report::Report;

/// So many of the longest names fit into one command, even with the lowest limit of a value.
const NAMES_PER_CALL: usize = 200;

/// Retires the names in the loading cluster. If the operator has formed that cluster at a version
/// without retired names, only warns.
pub(super) async fn restore(
    client: &Client,
    retired: &RetiredNames,
    progress: &mut Progress<impl Report>,
) -> Result<(), RestoreError> {
    let names = Vec::from_iter(retired.iter().map(String::from));
    for some in names.chunks(NAMES_PER_CALL) {
        match progress.retry(|| client.change_rights(RightsChange::RetireNames { users: some.into() })).await
        {
            Err(RestoreError::Refused(Refusal::Unsound)) => {
                progress.warn(
                    "this cluster's version is below 7, so a removed user's certificate is valid for any user \
                     with the same name",
                );
                break;
            }
            retired => retired?,
        }
    }
    Ok(())
}
