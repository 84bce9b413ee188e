//! A run with a new cluster, as demo, soak and torture need it.

use std::fs::File;
use std::io::Write;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use rand::RngExt;
use synod_console::{cluster, own, println};
use synod_operator::admin;
use synod_protocol::Cluster;
use synod_protocol::cluster::Protection;
use synod_protocol::message::{Formation, Status};
use tokio::time::timeout;

pub use crate::gateways::open_gateways;
use crate::layout::{self, Layout};
use crate::session::{Session, State};
use crate::timeline::Event;

/// Time for a new cluster to be formed, and for every process to serve again after faults.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);
/// Ports to use if the file's are taken. They are below those that Linux uses for outgoing
/// connections.
const FREE_PORTS: std::ops::Range<u16> = 12_000..32_000;

/// The cluster file of a checkout. Where it is missing, the program's copy of it counts.
pub const EXAMPLE: &str = "deploy/local.toml";
const EXAMPLE_TEXT: &str = include_str!("../../../deploy/local.toml");

/// Settings of a run with a new cluster.
#[derive(Clone, Debug)]
pub struct Trial {
    /// The cluster file.
    pub cluster: PathBuf,
    /// A directory that doesn't exist yet.
    pub data_dir: PathBuf,
    /// Directory of the executables.
    pub bin_dir: PathBuf,
    /// Seed of faults and workload.
    pub seed: u64,
}

impl Trial {
    /// Checks everything, and makes the directory. Starts nothing.
    ///
    /// # Errors
    /// If anything would keep the cluster from starting.
    pub fn lay_out(&self) -> Result<Layout> {
        if self.data_dir.exists() {
            bail!(
                "{} exists already; nothing was started; name a new directory with --data-dir",
                self.data_dir.display()
            );
        }
        let file = write_cluster_file(&on_free_ports(&self.cluster)?, &self.data_dir)?;
        let layout = Layout::check(&file, self.bin_dir.clone(), &self.data_dir, None)?;
        layout.needs_formation().context("cannot note that the cluster is new")?;
        Ok(layout)
    }
}

/// The directory of this executable, where the daemons lie too; and the one for data: `synod` in
/// cargo's target directory if this was built there, else in the current directory.
///
/// # Errors
/// If this executable can't be found.
pub fn folders() -> Result<(PathBuf, PathBuf)> {
    let own = std::env::current_exe()
        .context("cannot find this executable; name the daemons' directory with --bin-dir")?;
    let Some(folder) = own.parent() else {
        bail!("{} is in no directory; name the daemons' directory with --bin-dir", own.display())
    };
    let target = folder.parent().filter(|target| target.join("CACHEDIR.TAG").is_file());
    let data = target.map_or_else(|| Path::new("synod-data").to_path_buf(), |target| target.join("synod"));
    Ok((folder.to_path_buf(), data))
}

/// A name for the directory of a new run.
pub fn folder_name(what: &str) -> String {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    format!("{what}-{}-{}", since.as_secs(), std::process::id())
}

/// Whether the data is of a release that knew no rosters. Then `synod admin form` must be run once
/// more.
pub async fn is_earlier(session: &Session) -> bool {
    let tells = |state: &State| {
        state.statuses.values().find_map(|status| match status {
            Status::Acceptor(acceptor) => Some(matches!(acceptor.formation, Formation::Earlier(_))),
            Status::Proposer(_) | Status::Learner(_) => None,
        })
    };
    timeout(PATIENCE, session.until(tells)).await.unwrap_or(false)
}

/// Forms a new cluster, like `synod admin form`.
///
/// # Errors
/// If it can't be formed in time. The processes go on.
pub async fn form(session: &Session, layout: &Layout) -> Result<()> {
    let formed = admin::form(&layout.cluster, PATIENCE, |_, _| {}).await;
    let formed = formed.context("the new cluster could not be formed, so its acceptors don't vote")?;
    layout.formed().context("cannot note that the cluster is formed")?;
    session.tell(&Event::Formed { cluster: formed.cluster.to_string() });
    Ok(())
}

/// The text for a copy of a cluster file, with other ports if its own are taken.
pub(crate) fn on_free_ports(original: &Path) -> Result<String> {
    let (cluster, mut text) = if original == Path::new(EXAMPLE) && !original.exists() {
        (Cluster::parse(EXAMPLE_TEXT, &[])?, EXAMPLE_TEXT.to_string())
    } else {
        cluster::read(original, &[])?
    };
    let certificates = |cluster: &Cluster| match &cluster.protection {
        Protection::Tls(directory) => [Some(directory.clone()), cluster.gateway_tls.clone()],
        Protection::OwnHost | Protection::Insecure => [None, cluster.gateway_tls.clone()],
    };
    for directories in certificates(&Cluster::parse(&text, &[])?).into_iter().zip(certificates(&cluster)) {
        let (Some(written), Some(found)) = directories else { continue };
        text = text.replace(&format!("{written:?}"), &format!("{:?}", std::path::absolute(found)?));
    }
    let taken = layout::taken(&cluster, None).len();
    if taken > 0 {
        let addresses = cluster.nodes().map(|(_, address)| address);
        let addresses: Vec<&str> = addresses.chain(cluster.gateways.iter().map(String::as_str)).collect();
        let first = free_ports(addresses.len())?;
        for (address, port) in addresses.into_iter().zip(first..) {
            text = text.replace(&format!("\"{address}\""), &format!("\"127.0.0.1:{port}\""));
        }
        println!(
            "{taken} addresses of {} are taken: ports from {first} on are used instead",
            original.display()
        );
    }
    Ok(text)
}

/// Writes the cluster file of a data directory. Nobody sees a part of it.
pub(crate) fn write_cluster_file(text: &str, data_dir: &Path) -> Result<PathBuf> {
    std::fs::create_dir_all(data_dir).with_context(|| format!("cannot make {}", data_dir.display()))?;
    let file = data_dir.join(own::FILE);
    let write = || {
        let path = file.with_extension("new");
        let mut new = File::create(&path)?;
        new.write_all(text.as_bytes())?;
        new.sync_all()?;
        std::fs::rename(path, &file)
    };
    write().with_context(|| format!("cannot write {}", file.display()))?;
    Ok(file)
}

/// The first of `count` free ports in a row.
pub(crate) fn free_ports(count: usize) -> Result<u16> {
    let count = u16::try_from(count).context("more processes than ports")?;
    for _ in 0..100 {
        let first = rand::rng().random_range(FREE_PORTS.start..FREE_PORTS.end - count);
        if (first..first + count).all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok()) {
            return Ok(first);
        }
    }
    bail!("found no {count} free ports in a row; nothing was started; stop programs that use them")
}
