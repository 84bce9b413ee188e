//! Makes the cluster file for `up` when none is named. [`synod_console::own`] finds it again.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use synod_console::own::{self, FILE};
use synod_protocol::cluster::tables;

use crate::trial::{self, EXAMPLE};

/// A cluster whose file the supervisor has made. It counts as running until this is dropped.
#[derive(Debug)]
pub struct Own {
    /// Where its data and logs are.
    pub directory: PathBuf,
    /// Its cluster file.
    pub file: PathBuf,
    _claim: File,
}

impl Own {
    /// The cluster in `directory`, or among the user's data. The first call writes its file.
    ///
    /// # Errors
    /// If it runs already, or its directory can't be written.
    pub fn open(directory: Option<PathBuf>, is_dev: bool) -> Result<Own> {
        let advice = "nothing was started; name another directory with --data-dir";
        let directory = directory.or_else(|| own::directory(is_dev));
        let directory = directory.with_context(|| format!("this user has no home directory; {advice}"))?;
        let place = directory.display();
        let claim = own::claim(&directory).with_context(|| format!("cannot make {place}; {advice}"))?;
        let claim = claim
            .with_context(|| format!("the cluster in {place} runs already; {advice} for a second one"))?;
        let file = directory.join(FILE);
        if !file.exists() {
            let text = if is_dev { smallest()? } else { trial::on_free_ports(Path::new(EXAMPLE))? };
            trial::write_cluster_file(&text, &directory)?;
        }
        Ok(Own { directory, file, _claim: claim })
    }
}

/// One process of each role. Its ports are drawn, so that tests can start many such clusters.
fn smallest() -> Result<String> {
    let mut port = trial::free_ports(3)?;
    let tables = tables((1, 1, 1), |_| {
        port += 1;
        format!("127.0.0.1:{}", port - 1)
    });
    Ok(format!(
        "name = \"dev\"\n\
         # For etcd's clients:\n\
         # gateways = [\"127.0.0.1:2379\"]\n\n\
         {tables}\n\
         # For a quick start: a new acceptor fills one segment with zeros before it votes.\n\
         [tuning]\n\
         segment_bytes = 1048576\n"
    ))
}
