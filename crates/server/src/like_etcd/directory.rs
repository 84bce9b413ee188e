//! The data directory (`--data-dir`) of a member in etcd mode: locking it, reading its contents,
//! and renaming its subdirectories. Old data is renamed ("set aside"), and never deleted. A
//! [home](super::home) is a directory with one member's data.
//!
//! - `member` is the current home. It may instead contain files that etcd or `etcdutl` has written.
//! - `member.loading` is the next home, while a new cluster is being filled from a snapshot or from
//!   old data.
//! - `member.etcd`, `member.replaced` and similar directories hold data that was set aside. If such
//!   a name is taken, a number is appended.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use synod_admin::membership::parse_node;
use synod_console::local_cluster;
use synod_journal::directory::LockedFile;
use synod_protocol::Cluster;
use synod_protocol::advice::LIKE_ETCD;
use synod_protocol::member_key::MemberKey;
use tokio::time::sleep;
use tracing::info;

use super::certificates::{CLIENT_TLS_DIR, PEER_TLS_DIR};
use super::config::MemberConfig;
use super::decision::{Content, Found, Loading};
use super::etcd_member::RestoredMember;
use super::files::{make_directory, rename};
use super::home::{CLUSTER_FILE, GUARD_FILE, Home, RECORD_FILE, Record, without_record};
use super::legacy::{self, FORMING_FILE};

/// The files in a home, apart from its roles' directories. If a home is set aside file by file,
/// they are moved in this order. The cluster file must be last, because a home of release 0.1.1 is
/// recognized by that file. After an interrupted move, the home is thus still recognized, and the
/// move is repeated.
const OWN_FILES: [&str; 8] = [
    CLIENT_TLS_DIR,
    PEER_TLS_DIR,
    "logs",
    "timeline.jsonl",
    MemberKey::FILE,
    FORMING_FILE,
    RECORD_FILE,
    CLUSTER_FILE,
];

/// The file in which `--force-new-cluster` saves the member's old state. It is deleted once the new
/// cluster has been loaded from it.
pub(crate) const RESCUE_FILE: &str = "recovered";
/// How long a directory must stay unchanged before a waiting member starts from it.
const SETTLE_TIME: Duration = Duration::from_secs(4);

/// A data directory that this process has locked.
pub(crate) struct DataDirectory {
    path: PathBuf,
    lock: LockedFile,
}

/// The names of the roles' directories in `path`.
fn roles_in(path: &Path) -> Vec<String> {
    let names =
        fs::read_dir(path).into_iter().flatten().flatten().filter_map(|it| it.file_name().into_string().ok());
    names.filter(|name| parse_node(name).is_ok()).collect()
}

/// Fails if the directory belongs to a server that runs from a cluster file.
pub(super) fn refuse_native_data(path: &Path) -> Result<()> {
    let file = Cluster::read(path.join(CLUSTER_FILE));
    let is_foreign = match file {
        Ok(cluster) => cluster.name != LIKE_ETCD,
        Err(_) => !roles_in(path).is_empty() && !path.join(CLUSTER_FILE).exists(),
    };
    ensure!(
        !is_foreign,
        "{} contains the data of a server that was started with a cluster file; nothing was changed\n\
         hint: start the server without etcd's flags, or choose another --data-dir",
        path.display()
    );
    Ok(())
}

/// The latest change time of `path` and of everything below it, in seconds and nanoseconds.
fn last_change(path: &Path) -> Option<(i64, i64)> {
    let own = fs::metadata(path).ok().map(|it| (it.ctime(), it.ctime_nsec()));

    // Symbolic links may form a cycle, or lead to unrelated files.
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    let entries = entries.filter(|entry| entry.file_type().is_ok_and(|kind| !kind.is_symlink()));
    entries.map(|entry| last_change(&entry.path())).fold(own, Ord::max)
}

impl DataDirectory {
    pub(crate) fn lock(config: &MemberConfig) -> Result<DataDirectory> {
        let path = config.data_dir.clone();
        make_directory(&path)?;
        let lock = local_cluster::claim(&path).with_context(|| format!("cannot open {}", path.display()))?;
        let lock = lock
            .map(LockedFile)
            .with_context(|| format!("another member is already running in {}\nhint: stop that member first, or choose another --data-dir", path.display()))?;

        refuse_native_data(&path)?;
        Ok(DataDirectory { path, lock })
    }

    /// Whether the path leads somewhere other than the locked directory, for example because a
    /// volume was mounted there.
    pub(crate) fn is_replaced(&self) -> bool {
        match (fs::metadata(&self.path), self.lock.0.metadata()) {
            (Ok(found), Ok(locked)) => (found.dev(), found.ino()) != (locked.dev(), locked.ino()),
            // An error other than "not found" doesn't prove that the directory was replaced.
            (found, _) => found.is_err_and(|error| error.kind() == ErrorKind::NotFound),
        }
    }

    /// Waits until nothing at the path has changed for `SETTLE_TIME`. A copy or a restore takes a
    /// while, and a start in the middle of it would read only a part of the data.
    pub(crate) async fn until_settled(&self) {
        let mut before = last_change(&self.path);
        loop {
            synod_console::still_starting();
            sleep(SETTLE_TIME).await;

            let after = last_change(&self.path);
            if after == before {
                return;
            }
            before = after;
        }
    }

    pub(crate) fn member(&self) -> PathBuf {
        self.path.join("member")
    }

    pub(crate) fn loading(&self) -> PathBuf {
        self.path.join("member.loading")
    }

    /// Whether the directory has the layout of release 0.1.1, with the home at its top level.
    fn is_legacy(&self) -> bool {
        self.path.join(CLUSTER_FILE).exists()
    }

    /// Reads the directory's contents, without changing anything.
    pub(crate) fn observe(&self, config: &MemberConfig) -> Found {
        let content = match RestoredMember::read(&self.member(), config.flags.wal_dir.as_deref()) {
            Ok(Some(restored)) => Content::Restored(restored),
            Ok(None) => self.own_content(config).unwrap_or_else(Content::Unreadable),
            Err(why) => Content::UsedByEtcd(why),
        };

        let loading = match Record::read(&self.loading()) {
            Ok(Some(record)) => Loading::Begun(Home::new(self.loading(), record).into()),
            Ok(None) if self.loading().exists() => Loading::WithoutRecord,
            Ok(None) => Loading::Nothing,
            Err(why) => Loading::Unreadable(why),
        };
        Found { content, loading }
    }

    fn own_content(&self, config: &MemberConfig) -> Result<Content> {
        let member = self.member();
        Ok(match Record::read(&member)? {
            Some(record) if record.known.cluster.is_none() && self.is_legacy() => Content::HidesLegacy,
            Some(record) => {
                let mut home = Home::new(member, record);
                if config.forces_new_cluster() && home.record.is_sole_voter() {
                    home.has_unsaved_members = home.journal_has_others();
                }
                Content::Home(home.into())
            }
            None if !roles_in(&member).is_empty() => Content::Unreadable(
                without_record(format!("{} contains data, but {RECORD_FILE} is missing", member.display()))
                    .into(),
            ),
            None if self.is_legacy() => Content::Home(legacy::open(config, &self.path)?.into()),
            None => Content::Nothing,
        })
    }

    /// Removes a home in which no role has run, so that a refused start leaves nothing behind.
    pub(crate) fn remove_if_unused(&self, home: &Path) {
        if roles_in(home).is_empty() {
            // Errors are expected, and are ignored. A file may be absent, the name `GUARD_FILE` may
            // belong to etcd's `snap` directory, and a home that contains other files must stay.
            for file in OWN_FILES.map(|name| home.join(name)) {
                let _ = fs::remove_file(&file).or_else(|_| fs::remove_dir_all(&file));
            }
            let _ = fs::remove_file(home.join(GUARD_FILE));
            let _ = fs::remove_dir(home);
        }
    }

    fn unused_name(&self, label: &str) -> PathBuf {
        let numbered = (2_u64..).map(|number| format!("member.{label}.{number}"));
        let mut paths =
            [format!("member.{label}")].into_iter().chain(numbered).map(|name| self.path.join(name));
        paths.find(|path| path.symlink_metadata().is_err()).expect("the numbers don't end")
    }

    pub(crate) fn set_aside(&self, directory: &Path, label: &str) -> Result<()> {
        let to = self.unused_name(label);
        info!(from = %directory.display(), to = %to.display(), "moving a directory aside");
        rename(directory, &to)
    }

    /// Sets all other data aside, and renames `member.loading` to `member`. If this is interrupted,
    /// it can safely be run again.
    pub(crate) fn install_loaded(&self) -> Result<()> {
        // Ignore an error, because the file exists only after `--force-new-cluster`.
        let _ = fs::remove_file(self.loading().join(RESCUE_FILE));
        let member = self.member();
        let is_etcds = member.join(GUARD_FILE).is_dir();

        // In two cases, Synod's old data shares a directory with other data, and must be moved file
        // by file. Release 0.1.1 keeps its data directly in the data directory. And an operator may
        // have copied etcd's files into an existing home.
        let mixed =
            [(&self.path, self.is_legacy()), (&member, is_etcds && member.join(CLUSTER_FILE).exists())];
        for (home, _) in mixed.into_iter().filter(|(_, has_state)| *has_state) {
            let aside = self.unused_name("replaced");
            info!(from = %home.display(), to = %aside.display(), "moving the previous state aside");
            make_directory(&aside)?;
            for name in roles_in(home).iter().map(String::as_str).chain(OWN_FILES) {
                if home.join(name).exists() {
                    rename(&home.join(name), &aside.join(name))?;
                }
            }
        }

        if member.exists() {
            self.set_aside(&member, if is_etcds { "etcd" } else { "replaced" })?;
        }
        rename(&self.loading(), &member)
    }
}
