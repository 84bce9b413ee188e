//! The advice for a cluster that is still being filled by a restore, a recovery or an import.

use synod_protocol::Lineage;

/// A message for the operator, with the command that finishes the restore in progress.
pub fn how_to_finish(lineage: Option<Lineage>) -> String {
    match lineage {
        Some(Lineage { is_import: true, .. }) => "to finish it, run `synod-gateway import` again".into(),
        Some(Lineage { is_recovery: true, revision, .. }) => {
            format!(
                "to finish it, run `synod admin recover` again with exactly the same survivors and files (their \
                 result had revision {revision})"
            )
        }
        Some(Lineage { checksum, revision, .. }) => format!(
            "to finish it, run `synod restore` again with the same backup or archive and the same flags (revision {revision}; a backup file has checksum {checksum:016x})"
        ),
        None => "to finish it, run the same `synod restore` or `synod admin recover` again".into(),
    }
}
