//! The flags that tell `synod-view live` which cluster to watch. [`ClusterSource`] defines the
//! precedence of flags and environment variables.

use anyhow::{Result, bail};
use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, Args, Command, Error, FromArgMatches};
use synod_client::Endpoints;
use synod_console::cluster::{ClusterFileError, ClusterFlags};
use synod_console::stopped_cluster::Stopped;
use synod_console::{ClusterSource, eprintln};
use synod_protocol::cluster::Protection;
use synod_protocol::{Cluster, printable};

/// The flags that select a cluster. Their parser is written by hand, because a flag takes
/// precedence over an environment variable, and a derived parser wouldn't show where a value came
/// from.
#[derive(Debug)]
pub(crate) struct ClusterChoice {
    flags: ClusterFlags,
    /// The member addresses, if the cluster is selected by `--endpoints` or `SYNOD_ENDPOINTS`.
    endpoints: Option<String>,
}

impl ClusterChoice {
    /// Loads the cluster's configuration, either by querying the members at `endpoints` or from the
    /// cluster file. Prints the cluster's name.
    pub(crate) async fn find(self) -> Result<Cluster> {
        let (cluster, source) = if let Some(addresses) = &self.endpoints {
            let endpoints = Endpoints::from(addresses).protection(self.protection()?);
            (endpoints.discover().await?, addresses.clone())
        } else {
            let flags = self.flags.or_local()?;
            let cluster = flags.load(&[])?;
            let file = flags.cluster.unwrap_or_default();
            if let Some(stopped) = Stopped::check(&file, &cluster, true)? {
                eprintln!("warning: {stopped}");
            }
            (cluster, file.display().to_string())
        };

        eprintln!("Watching the cluster {} ({source}).", printable(&cluster.name));
        Ok(cluster)
    }

    fn protection(&self) -> Result<Protection> {
        Ok(match (&self.flags.tls, self.flags.insecure) {
            (Some(_), true) => bail!(ClusterFileError::Contradiction),
            (Some(directory), false) => Protection::Tls(directory.clone()),
            (None, true) => Protection::Insecure,
            (None, false) => Protection::OwnHost,
        })
    }
}

impl Args for ClusterChoice {
    fn augment_args(command: Command) -> Command {
        let help = "Comma-separated addresses of one or more members, to use instead of a cluster file";
        let endpoints = Arg::new("endpoints").long("endpoints").env("SYNOD_ENDPOINTS");
        ClusterFlags::augment_args(command).arg(endpoints.value_name("HOST:PORT").help(help))
    }

    fn augment_args_for_update(command: Command) -> Command {
        ClusterChoice::augment_args(command)
    }
}

impl FromArgMatches for ClusterChoice {
    fn from_arg_matches(matches: &ArgMatches) -> Result<ClusterChoice, Error> {
        let endpoints =
            ClusterSource::endpoints(matches).map_err(|why| Error::raw(ErrorKind::ArgumentConflict, why))?;
        Ok(ClusterChoice { flags: ClusterFlags::from_arg_matches(matches)?, endpoints })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        ClusterChoice::from_arg_matches(matches).map(|choice| *self = choice)
    }
}
