//! The context in which a command runs: the cluster, the deadline, and one lazily connected client.

use std::cell::OnceCell;
use std::io::{Stdin, stdin};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::bail;
use synod_admin::ScopedCluster;
use synod_client::{Client, Options};
use synod_protocol::Cluster;

use crate::exit::Usage;

/// Timeout for closing the client's session. If it runs out, the cluster expires the session later.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The upper limit on the deadline of [`Invocation::probing_client`].
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Where commands come from. The interactive prompt and scripts read their commands from standard
/// input, so a command from these sources can't also read its data from standard input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Source {
    Arguments,
    Prompt,
    Script,
}

/// The context of a command.
#[derive(Debug)]
pub(crate) struct Invocation {
    pub(crate) cluster: ScopedCluster,
    /// The path of the cluster file, or `None` if the cluster was selected by member addresses.
    pub(crate) file: Option<PathBuf>,
    pub(crate) deadline: Duration,
    /// Created when a command first needs it. At the interactive prompt or in a script, all
    /// commands share this client and its session.
    client: OnceCell<Client>,
    pub(crate) source: Source,
    /// Whether a warning has told the user that the cluster is stopped, and how to start it.
    pub(crate) has_warned_stopped: bool,
}

impl Invocation {
    /// The context of a command that is given as the program's arguments.
    pub(crate) fn new(cluster: Cluster, file: Option<PathBuf>, deadline: Duration) -> Invocation {
        let cluster = ScopedCluster::of(&cluster).affiliated();
        Invocation {
            cluster,
            file,
            deadline,
            client: OnceCell::new(),
            source: Source::Arguments,
            has_warned_stopped: false,
        }
    }

    pub(crate) fn client(&self) -> Client {
        let connect = || Client::connect(self.cluster.to_cluster(), Options { deadline: self.deadline });
        self.client.get_or_init(connect).with_deadline(self.deadline)
    }

    /// A client with a short deadline. Some commands read the current state before they change it,
    /// only to find out whether to print "nothing to do". The change is made even if that read
    /// fails, so the read should not delay it for long.
    pub(crate) fn probing_client(&self) -> Client {
        self.client().with_deadline((self.deadline / 5).min(PROBE_TIMEOUT))
    }

    /// Standard input, for a command that reads its data from there. Fails in a prompt or script.
    pub(crate) fn input(&self) -> anyhow::Result<Stdin> {
        let context = match self.source {
            Source::Arguments => return Ok(stdin()),
            Source::Prompt => "at the prompt",
            Source::Script => "in a script",
        };
        bail!(Usage(format!(
            "commands can't read standard input {context}; nothing was done\n\
             hint: give the value or other input as arguments on the same line"
        )))
    }

    /// Closes the client's session, if a client was created.
    pub(crate) async fn close(&self) {
        let Some(client) = self.client.get() else { return };
        if let Err(error) = client.with_deadline(CLOSE_TIMEOUT).close().await {
            tracing::info!(%error, "failed to close the client's session, which will expire instead");
        }
    }
}
