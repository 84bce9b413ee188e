//! Reads the cluster file from disk and resolves its certificate directories. Also generates
//! cluster files, for programs and tests that create a cluster.

use std::path::{Path, PathBuf};
use std::{fmt, io};

use super::{Cluster, ClusterError, Protection};
use crate::advice::LIKE_ETCD;
use crate::ids::{AcceptorId, LearnerId, NodeId, ProposerId};
use crate::member_key::{KeySource, MemberKey};

/// Why [`Cluster::read`] failed.
#[derive(thiserror::Error)]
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

/// Shows the message, since `unwrap` and a `main` that returns the error print this form.
impl fmt::Debug for ReadError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReadError::Unreadable { .. } => write!(f, "Unreadable({self})"),
            ReadError::Wrong { .. } => write!(f, "Wrong({self})"),
        }
    }
}

impl Cluster {
    /// Reads a cluster file, and resolves its paths with [`Cluster::resolve_tls_paths`].
    pub fn read(path: impl AsRef<Path>) -> Result<Cluster, ReadError> {
        let path = path.as_ref();
        let text =
            Cluster::read_text(path).map_err(|error| ReadError::Unreadable { path: path.into(), error })?;
        let cluster =
            Cluster::parse(&text, &[]).map_err(|error| ReadError::Wrong { path: path.into(), error })?;
        Ok(cluster.resolve_tls_paths(path))
    }

    /// Reads the text of a cluster file. The error for invalid UTF-8 names the line.
    pub fn read_text(path: &Path) -> io::Result<String> {
        String::from_utf8(crate::input::read_file(path)?).map_err(|error| {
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

    /// Resolves a relative `tls` and `gateway_tls` against the cluster file's directory, or else
    /// the working directory. A directory that exists in neither is expected beside the file. So is
    /// the key of a member that runs with etcd's flags.
    #[must_use]
    pub fn resolve_tls_paths(mut self, file: &Path) -> Cluster {
        if self.name == LIKE_ETCD {
            let real = file.canonicalize().unwrap_or_else(|_| file.into());
            self.identity.set_member_key(KeySource::File(real.with_file_name(MemberKey::FILE)));
        }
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

/// The TOML tables for these numbers of acceptors, proposers and learners, with ids from 1.
pub fn tables(
    (acceptors, proposers, learners): (u16, u16, u16),
    mut address: impl FnMut(NodeId) -> String,
) -> String {
    let acceptors = (1..=acceptors).map(|id| ("acceptors", id, AcceptorId(id).into()));
    let proposers = (1..=proposers).map(|id| ("proposers", id, ProposerId(id).into()));
    let learners = (1..=learners).map(|id| ("learners", id, LearnerId(id).into()));
    let table = |(table, id, node)| format!("[[{table}]]\nid = {id}\naddress = \"{}\"\n", address(node));
    acceptors.chain(proposers).chain(learners).map(table).collect()
}

impl Cluster {
    /// A cluster with these numbers of acceptors, proposers and learners, at the addresses that
    /// `deploy/local.toml` gives them. `settings` are further lines of its file.
    ///
    /// # Panics
    /// If that file would be refused.
    pub fn example(sizes: (u16, u16, u16), settings: &str) -> Cluster {
        let tables = tables(sizes, |node| match node {
            NodeId::Acceptor(id) => format!("127.0.0.1:{}", 7100 + id.0),
            NodeId::Proposer(id) => format!("127.0.0.1:{}", 7200 + id.0),
            NodeId::Learner(id) => format!("127.0.0.1:{}", 7300 + id.0),
            NodeId::Client(_) => unreachable!("a cluster file names no clients"),
        });
        Cluster::parse(&format!("name = \"test\"\n{settings}\n{tables}"), &[]).expect("an example is right")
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
            assert_eq!(with(written).resolve_tls_paths(Path::new(file)), with(found));
        }
    }

    #[test]
    fn errors_name_the_file() {
        let error = |file| Cluster::read(file).unwrap_err().to_string();
        assert!(error("none.toml").starts_with("cannot read the cluster file none.toml"));
        assert!(error("Cargo.toml").starts_with("in cluster file Cargo.toml"));
        for file in ["none.toml", "Cargo.toml"] {
            assert!(format!("{:?}", Cluster::read(file)).contains(&error(file)), "`main` prints this form");
        }
    }
}
