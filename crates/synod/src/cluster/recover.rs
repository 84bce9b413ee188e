//! `synod admin recover`: prints the recovery report, asks the operator for confirmation, and then
//! saves the result or loads it into a new cluster. The recovery itself is in
//! `synod_backup::recovery`.

use std::io::{self, IsTerminal, Write, stdin};
use std::path::{Path, PathBuf};

use anyhow::ensure;
use clap::Args;
use synod_backup::recovery::{ExamineOptions, Rescue};
use synod_backup::restore;
use synod_console::{Output, eprintln};
use synod_protocol::Cluster;
use synod_protocol::cluster::Protection;

use crate::backup::STDIO;
use crate::exit::Exit;
use crate::invocation::{Invocation, Source};

const STAY_STOPPED: &str = "The old members must stay stopped, because a quorum of them would serve as a second cluster. They \
     stop by themselves only if they find the new cluster at the address of one of their members.";

/// The flags of a recovery.
#[derive(Debug, Args)]
pub(crate) struct Recover {
    /// Offline sources: data directories of acceptors and learners (or their parent directory),
    /// backups and archives
    #[arg(value_name = "PATH")]
    paths: Vec<PathBuf>,
    /// The cluster file of the new cluster [default: the old cluster's file]
    #[arg(long, value_name = "FILE")]
    into: Option<PathBuf>,
    /// Only write the result as a backup, and the report as FILE.report. A later `recover FILE`
    /// makes the new cluster. With -, they go to standard output and standard error
    #[arg(long, value_name = "FILE", conflicts_with = "into")]
    save: Option<PathBuf>,
    /// Leave out the writes that may never have been acknowledged
    #[arg(long)]
    certain_only: bool,
    /// Leave out these survivors, although they are newer than the result: running processes such
    /// as l1, or paths
    #[arg(long, value_name = "NAME|PATH", value_delimiter = ',')]
    without: Vec<String>,
    /// Skip at least this many revisions. No revision is used twice even without this flag
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true, value_parser = clap::value_parser!(u64).range(..1 << 60))]
    bump_revision: u64,
    /// Accept a file that is known to be incomplete as the only survivor, as `synod restore` does
    #[arg(long)]
    allow_incomplete: bool,
    /// Don't ask for confirmation. Without this flag or a terminal, only a report is printed
    #[arg(long)]
    yes: bool,
}

impl Recover {
    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let other = self.into.as_ref().map(|file| other_cluster(file, invocation)).transpose()?;
        let new = other.as_ref().unwrap_or(invocation);

        let name_absent = async {
            if let Some(line) = restore::absent_founders(&new.cluster).await {
                eprintln!("{line}");
            }
        };
        let ((), result) = tokio::join!(name_absent, self.recover(invocation, new));

        if let Some(other) = &other {
            other.close().await;
        }
        result
    }

    /// Recovers the cluster of `invocation`. Unless the result is saved, it is loaded into `new`.
    async fn recover(self, invocation: &Invocation, new: &Invocation) -> anyhow::Result<Exit> {
        let is_piped = self.save.as_deref() == Some(Path::new(STDIO));
        if is_piped {
            ensure!(
                !crate::output::is_terminal(),
                "refusing to write a binary backup to a terminal; nothing was done\n\
                 hint: redirect standard output, or give a file name"
            );
        } else if let Some(file) = &self.save {
            Rescue::check_destination(file)?;
        }

        let options = ExamineOptions {
            certain_only: self.certain_only,
            without: self.without,
            skipped_revisions: self.bump_revision,
            allows_incomplete: self.allow_incomplete,
        };
        let rescue = synod_backup::recovery::examine(&invocation.cluster, &self.paths, options).await?;

        if is_piped {
            eprintln!("{}", rescue.full_report().trim_end());
        } else {
            crate::output::print_report(rescue.report());
        }

        if is_piped {
            return pipe(rescue);
        }
        if let Some(file) = &self.save {
            let report = rescue.save(file)?;
            eprintln!(
                "saved {0} and {1}. Now stop the old processes, start new ones with empty data directories, and run `synod admin \
                 recover {0}`. {STAY_STOPPED}",
                file.display(),
                report.display()
            );
            return Ok(Exit::Ok);
        }

        if let Some((cluster, revision)) = rescue.finished_in(&new.cluster).await {
            eprintln!(
                "this recovery has already finished: cluster {cluster} holds the recovered data, and is \
                 at revision {revision}; nothing was changed"
            );
            return Ok(Exit::Ok);
        }

        rescue.check_target(&new.cluster).await?;
        eprintln!("{STAY_STOPPED}");
        if !self.yes && !confirm(invocation).await? {
            eprintln!(
                "nothing was changed\n\
                 hint: to create the new cluster without a confirmation prompt, add --yes"
            );
            return Ok(Exit::Failed);
        }

        let (cluster, revision) = rescue.restore(&new.client(), |line| eprintln!("{line}")).await?;
        eprintln!("recovered: cluster {cluster} accepts writes, starting at revision {revision}");
        Ok(Exit::Ok)
    }
}

/// Writes the recovered backup to standard output. If the command runs in a container without a
/// shell, this is the only way to get the backup out of the container.
fn pipe(mut rescue: Rescue) -> anyhow::Result<Exit> {
    io::copy(&mut rescue.open_backup()?, &mut Output)?;
    Output.flush()?;

    eprintln!(
        "saved the backup to standard output. Check your copy with `synod verify-backup`. Then stop the old \
         processes, start new ones with empty data directories, and pipe it into `synod restore -`. {STAY_STOPPED}"
    );
    Ok(Exit::Ok)
}

/// Builds an `Invocation` for the new cluster, from the cluster file given with `--into`.
///
/// Connections to other hosts need either certificates or `--insecure`. If the file has addresses
/// other than loopback but configures neither, the new cluster uses the old cluster's setting.
fn other_cluster(file: &Path, old: &Invocation) -> anyhow::Result<Invocation> {
    let mut cluster = Cluster::read(file)?;
    let is_local = cluster
        .nodes()
        .all(|(_, address)| address.parse::<std::net::SocketAddr>().is_ok_and(|it| it.ip().is_loopback()));
    if cluster.protection == Protection::OwnHost && !is_local {
        cluster.protection = old.cluster.protection.clone();
    }
    Ok(Invocation::new(cluster, Some(file.into()), old.deadline))
}

/// Asks the operator for confirmation. Returns false in a script, or if there is no terminal.
async fn confirm(invocation: &Invocation) -> anyhow::Result<bool> {
    if invocation.source == Source::Script || !stdin().is_terminal() {
        return Ok(false);
    }
    eprintln!("Create a new cluster from this result? Type yes to continue.");
    let answer = tokio::task::spawn_blocking(|| stdin().lines().next().transpose()).await??;
    Ok(answer.is_some_and(|answer| answer.trim() == "yes"))
}
