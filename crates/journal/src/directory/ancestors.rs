//! If a data directory disappears from its path while it is in use, this file finds out whether the
//! directory itself or one of its ancestors was moved or replaced.
//!
//! The error message must tell the operator which directory to restore. For example, a server keeps
//! the directories of all its roles in one parent directory. If the parent was replaced, restoring
//! only one role's directory can lose acknowledged writes.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The device and inode number of a directory.
type Identity = (u64, u64);

/// The directories above a data directory, with the identities that they had when the data
/// directory was opened.
#[derive(Clone, Debug)]
pub struct Ancestors(Arc<[(PathBuf, Identity)]>);

impl Ancestors {
    /// Records the ancestors of `directory`. Ancestors whose metadata can't be read are skipped.
    #[must_use]
    pub fn of(directory: &Path) -> Ancestors {
        let ancestors = directory.ancestors().skip(1);
        Ancestors(ancestors.filter_map(|path| Some((path.into(), identity(path)?))).collect())
    }

    /// An error message for the operator, which says that `directory` isn't at its path any more,
    /// and which directory to restore. If ancestors have changed too, the message names the
    /// outermost of them.
    #[must_use]
    pub fn describe_loss(&self, directory: &Path) -> String {
        let directory = directory.display();
        let outermost = self.0.iter().rfind(|(path, recorded)| identity(path) != Some(*recorded));
        let lost = match outermost {
            Some((path, _)) => format!("{}, which contains the data directory {directory},", path.display()),
            None => format!("the data directory {directory}"),
        };

        format!(
            "{lost} was removed, renamed or replaced while this process used it, so new writes would be \
             lost. Check that the disk is mounted. Before this process starts again, put back the whole \
             directory, and any other that was replaced with it. If the process has already restarted, \
             keep both versions, because each may have writes that the other lacks"
        )
    }
}

fn identity(path: &Path) -> Option<Identity> {
    fs::metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Disk;
    use crate::directory::Directory;

    #[test]
    fn the_outermost_lost_directory_is_named() {
        let top =
            std::env::current_exe().unwrap().with_file_name(format!("outermost-{}", std::process::id()));
        let [server, role, away] = ["server", "server/roles/a1", "away"].map(|name| top.join(name));
        let directory = Directory::open(&role).unwrap();
        let message = || directory.names().unwrap_err().to_string();

        fs::rename(&role, &away).unwrap();
        assert!(
            message().starts_with(&format!("the data directory {} was", role.display())),
            "{}",
            message()
        );
        fs::rename(&away, &role).unwrap();

        // The server's directory is first missing, then empty, and then has another role directory.
        fs::rename(&server, &away).unwrap();
        for created in [&top, &server, &role] {
            fs::create_dir_all(created).unwrap();
            let expected = format!("{}, which contains", server.display());
            assert!(message().starts_with(&expected), "the wrong directory is named: {}", message());
        }
        fs::remove_dir_all(top).unwrap();
    }
}
