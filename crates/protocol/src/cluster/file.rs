//! The cluster file on a disk, and the directories of certificates that it names.

use std::io;
use std::path::{Path, PathBuf};

use super::{Cluster, ClusterError, Protection};

/// Why [`Cluster::read`] failed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The file can't be read.
    #[error("cannot read the cluster file {}: {error}", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        error: io::Error,
    },
    /// The file's content is wrong.
    #[error("in cluster file {}: {error}", path.display())]
    Wrong {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        error: ClusterError,
    },
}

impl Cluster {
    /// Reads a cluster file, and finds its certificates as [`Cluster::beside`] does.
    pub fn read(path: impl AsRef<Path>) -> Result<Cluster, ReadError> {
        let path = path.as_ref();
        let text =
            Cluster::read_text(path).map_err(|error| ReadError::Unreadable { path: path.into(), error })?;
        let cluster =
            Cluster::parse(&text, &[]).map_err(|error| ReadError::Wrong { path: path.into(), error })?;
        Ok(cluster.beside(path))
    }

    /// The text of a cluster file. A byte that isn't UTF-8 is told with its line.
    pub fn read_text(path: &Path) -> io::Result<String> {
        String::from_utf8(std::fs::read(path)?).map_err(|error| {
            let (bytes, at) = (error.as_bytes(), error.utf8_error().valid_up_to());
            let before = bytes[..at].iter().filter(|byte| **byte == b'\n').count();
            let text = String::from_utf8_lossy(bytes);
            let line = text.lines().nth(before).unwrap_or_default();
            let line: String = line.chars().filter(|letter| !letter.is_control()).take(120).collect();
            let (number, byte) = (before + 1, bytes[at]);
            let why = format!("line {number} (`{line}`) has the byte {byte:#04x}: save the file as UTF-8");
            io::Error::new(io::ErrorKind::InvalidData, why)
        })
    }

    /// Looks for a relative `tls` and `gateway_tls` beside the cluster file, then in the working
    /// directory. A directory that is in neither place is expected beside the file.
    #[must_use]
    pub fn beside(mut self, file: &Path) -> Cluster {
        let own = match &mut self.protection {
            Protection::Tls(directory) => Some(directory),
            Protection::OwnHost | Protection::Insecure => None,
        };
        for directory in own.into_iter().chain(&mut self.gateway_tls) {
            let beside = file.parent().unwrap_or(file).join(&directory);
            if beside.is_dir() || !directory.is_dir() {
                *directory = beside;
            }
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tests run in the directory of this crate.
    #[test]
    fn certificates_are_looked_for_beside_the_file_and_then_in_the_working_directory() {
        let cluster = Cluster::read("../../deploy/local.toml").unwrap();
        for (written, file, found) in [
            ("src", "../client/cluster.toml", "../client/src"),
            ("src", "../../deploy/cluster.toml", "src"),
            ("none", "../client/cluster.toml", "../client/none"),
            ("/none", "../client/cluster.toml", "/none"),
        ] {
            let with = |tls: &str| Cluster {
                protection: Protection::Tls(tls.into()),
                gateway_tls: Some(tls.into()),
                ..cluster.clone()
            };
            assert_eq!(with(written).beside(Path::new(file)), with(found));
        }
    }

    #[test]
    fn errors_name_the_file() {
        let error = |file| Cluster::read(file).unwrap_err().to_string();
        assert!(error("none.toml").starts_with("cannot read the cluster file none.toml"));
        assert!(error("Cargo.toml").starts_with("in cluster file Cargo.toml"));
    }
}
