//! Live migration from etcd: copies the keys at one revision, then follows etcd's watch stream
//! until the clients have moved.
//!
//! A whole store is loaded like a backup, and then followed revision by revision, so that all
//! numbers that clients remember stay right. Where that can't be and the user allows it, the keys
//! are written anew, and Synod first skips to a revision far above etcd's.

mod access;
mod attachments;
mod baseline;
mod compare;
mod copy;
mod destination;
mod follower;
mod following;
mod leases;
mod source;
mod survey;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use synod_backup::restore::{FirstCopy, RestoreError};
use synod_client::{CallError, Client, Consistency, Failure, KeyRange, Refusal, Revision};
use synod_console::println;
use synod_gateway::api::etcdserverpb::RangeRequest;
use synod_gateway::convert::{etcd_revision, parse_revision};
use synod_gateway::discover_etcd_cluster_id;
use synod_protocol::Cluster;
use synod_protocol::command::AdminCommand;
use tokio::time::{sleep, timeout};

use crate::etcd_client::EtcdClient;
use access::AccessCheck;
use attachments::Attachments;
use baseline::{Baseline, Start};
pub use compare::compare;
use compare::compare_keys;
use copy::Overwrite;
use destination::{PAUSE, load_id, wait_for_synod};
use follower::{Follower, Inexact};
use following::{Following, Signals};
use leases::LeaseCopies;
use source::{Pages, range_of};

/// How long an import that is to stop may take for etcd's last changes.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const PROBE_TTL: Duration = Duration::from_secs(10);
/// How far above etcd's revision Synod goes on, if it can't keep them: etcd takes more than a day
/// at 10,000 writes a second to get there.
const REVISION_MARGIN: u64 = 1_000_000_000;

/// What to import, and which risks the user accepts.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ImportOptions {
    /// Copy only the keys with this prefix. This needs --without-revisions
    #[arg(default_value = "")]
    pub prefix: String,
    /// Resume an interrupted import: make Synod's keys with this prefix the same as etcd's. It
    /// stops if that might undo what a client has written at Synod
    #[arg(long)]
    pub resume: bool,
    /// Allow deleting and overwriting keys that clients wrote to Synod, or that were imported from
    /// another etcd
    #[arg(long, requires = "resume")]
    pub discard_synod_writes: bool,
    /// If etcd's revisions can't be kept, give the keys new ones, in the order of their creation
    #[arg(long)]
    pub without_revisions: bool,
    /// Import even if etcd requires credentials and Synod doesn't, so that everybody who can reach
    /// a gateway can read the keys
    #[arg(long)]
    pub without_authentication: bool,
}

/// What an import does next.
#[derive(Debug)]
enum Phase {
    /// Loads the whole store.
    Load,
    /// Checks whether Synod is still an exact copy.
    Resume,
    /// Writes the keys anew, for this reason. `None` once it was said.
    Overwrite(Option<String>),
    Follow(Box<Follower>),
}

/// A running import.
#[derive(Debug)]
pub struct Import {
    client: Client,
    source: EtcdClient,
    keys: KeyRange,
    /// Whether the cluster takes the import's administrative commands.
    can_administer: bool,
    leases: Arc<LeaseCopies>,
    phase: Phase,
    baseline: Baseline,
    /// The id of the cluster that is copied.
    source_id: u64,
    access: AccessCheck,
    /// Whether the user allows the keys to get new revisions.
    may_drop_revisions: bool,
    /// Whether Synod is the copy of another etcd.
    has_other_source: bool,
    /// Whether clients may have taken over the leases of an earlier import.
    has_unknown_leases: bool,
    /// Whether it has stopped with all of etcd's changes, and as one store with it.
    is_complete: bool,
}

impl Import {
    /// Forms a new cluster so that it serves nothing until the import has loaded it. Does nothing
    /// if the import can't load it, or if the operator must first form it to enable authentication.
    ///
    /// # Errors
    /// If etcd can't be read, or the formation fails.
    pub async fn form(
        cluster: &Cluster,
        source: &EtcdClient,
        options: &ImportOptions,
        report: fn(&str),
    ) -> Result<()> {
        if options.prefix.is_empty() {
            Import::check_source(source, &KeyRange::all()).await?;
            if options.without_authentication || access::reason_for_login(source, cluster).await?.is_none() {
                FirstCopy::form(cluster, report).await?;
            }
        }
        Ok(())
    }

    /// Connects to Synod, and checks that the import is safe.
    ///
    /// # Errors
    /// If a cluster is unreachable. Unless `options` allow it, also if Synod has keys in the range,
    /// can't keep the revisions, or is less protected than etcd. Nothing was copied then.
    pub async fn prepare(cluster: Cluster, source: EtcdClient, options: &ImportOptions) -> Result<Import> {
        let client = destination::connect(cluster);
        let resumes = options.resume;
        let is_whole = options.prefix.is_empty();
        let keys = range_of(options.prefix.clone().into());
        Import::check_source(&source, &keys).await?;
        let access = AccessCheck::pass(&client, &source, &keys, options.without_authentication).await;
        let access = access.context("nothing was copied")?;

        // Prolonging no lease changes nothing, and shows whether the cluster takes such commands.
        let lack = match client.administer(&AdminCommand::Prolong(Vec::new())).await {
            Ok(()) | Err(CallError::Failed(Failure::Refused(Refusal::Restoring))) => None,
            Err(CallError::Failed(Failure::Refused(Refusal::Unsound))) => {
                Some("the cluster version is below 4 (`synod admin upgrade` raises it)")
            }
            Err(CallError::Failed(Failure::Refused(_))) => {
                Some("the client certificate is neither the cluster's client.pem nor the root user's")
            }
            Err(error) => return Err(error).context("the request to Synod failed"),
        };
        let obstacle = lack.or((!is_whole).then_some("only a prefix is being copied"));

        let existing = match client.list(keys.clone()).count().await {
            Err(CallError::Failed(Failure::Refused(Refusal::Restoring))) => match obstacle {
                Some(obstacle) => bail!(
                    "nothing was copied: the Synod cluster has an unfinished restore or import, which \
                     this import can't continue because {obstacle}\nhint: run `synod status` to see how \
                     to finish it"
                ),
                None => 0,
            },
            counted => counted.context("the request to Synod failed")?,
        };
        if existing > 0 && !resumes {
            bail!(
                "nothing was copied: Synod already has {existing} keys in the range to import\nhint: if \
                 clients have already moved to Synod, there is nothing left to do. Otherwise, continue an \
                 earlier import with --resume, or import into a new cluster"
            );
        }

        let phase = match obstacle {
            Some(obstacle) => Phase::Overwrite(Some(obstacle.into())),
            None if client.record("", Consistency::Linearizable).await?.value.revision == Revision::ZERO => {
                Phase::Load
            }
            None if resumes => Phase::Resume,
            None => Phase::Overwrite(Some("the Synod cluster has been written to".into())),
        };
        if let Phase::Overwrite(Some(reason)) = &phase {
            ensure!(options.without_revisions, "nothing was copied: {}", refusal_to_drop_revisions(reason));
        }

        let source_id = source::header(&source, &keys, 0).await?.cluster_id;
        let found =
            if matches!(phase, Phase::Load) { Vec::new() } else { client.leases().await.unwrap_or_default() };
        let found = found.iter().map(|info| info.lease);
        // A resumed import takes the leases for its own copies.
        let foreign = found.clone().filter(|_| !resumes).collect();
        let leases = Arc::new(LeaseCopies::new(client.clone(), lack.is_none(), is_whole, foreign));

        let mut baseline = Baseline::default();
        let mut has_other_source = false;
        if resumes {
            baseline.set_start(Start::Unknown);
            baseline.set_leases(found.collect());
            if !matches!(phase, Phase::Load)
                && let Some(first) = destination::imported(&client).await
            {
                let ids = [false, true].map(|login| load_id(source_id, etcd_revision(first.revision), login));
                if ids.contains(&first.checksum)
                    && source::header(&source, &keys, 0).await?.revision >= etcd_revision(first.revision)
                {
                    baseline.set_first_copy(etcd_revision(first.revision));
                } else {
                    has_other_source = is_whole && !options.discard_synod_writes;
                }
            }
        }

        if options.discard_synod_writes {
            baseline.waive();
        }

        access::report_missing_users(&client, &source).await;
        Ok(Import {
            client,
            source,
            keys,
            can_administer: lack.is_none(),
            leases,
            has_unknown_leases: resumes && !options.discard_synod_writes && !matches!(phase, Phase::Load),
            phase,
            baseline,
            has_other_source,
            is_complete: false,
            source_id,
            access,
            may_drop_revisions: options.without_revisions,
        })
    }

    /// Whether [`Import::run_until`] has ended with a complete copy.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Checks that etcd lets this client read `keys`.
    async fn check_source(source: &EtcdClient, keys: &KeyRange) -> Result<()> {
        let counted = source.range(keys, RangeRequest { count_only: true, ..Default::default() }).await;
        counted
            .map(drop)
            .context("cannot read the keys from etcd (it may require --cacert, --cert or --user)")
    }

    /// Copies the keys, then follows their changes, also across outages of either cluster. It
    /// returns only with an error.
    ///
    /// # Errors
    /// If either cluster refuses a request, if the stores have diverged, or if the import can't go
    /// on in a way that its options allow.
    pub async fn run(&mut self) -> Result<()> {
        self.run_until(std::future::pending()).await
    }

    /// Like [`Import::run`]. Once `stop` is ready, it copies the changes that etcd has by then, and
    /// returns.
    ///
    /// # Errors
    /// As [`Import::run`].
    pub async fn run_until(&mut self, stop: impl Future<Output = ()>) -> Result<()> {
        let signals = Signals::default();
        let leases = Arc::clone(&self.leases);
        let give_up = async {
            stop.await;
            signals.is_stopping.store(true, Ordering::Relaxed);
            if signals.is_following.load(Ordering::Relaxed) {
                sleep(DRAIN_TIMEOUT).await;
            }
        };
        let is_level = tokio::select! {
            biased;
            () = give_up => false,
            is_level = self.work(&signals) => is_level?,
        };

        match &self.phase {
            Phase::Follow(follower) => {
                // This only gives the holders more time to move, so it may fail.
                let _ = timeout(PAUSE, leases.renew_all()).await;
                let rest = if !is_level {
                    "ETCD MAY HAVE LATER CHANGES: `synod-gateway compare` shows them, and --resume copies them"
                } else {
                    self.is_complete = true;
                    "etcd has no later change"
                };
                println!("stopped at revision {}; {rest}", follower.revision());
            }
            // The command that ends the copy may be under way.
            Phase::Load => println!(
                "stopped before the copy was known to be complete; run the import again with --resume \
                 before you move any client"
            ),
            Phase::Resume | Phase::Overwrite(_) => {
                println!(
                    "stopped before all keys were copied; run the import again with --resume to continue"
                )
            }
        }
        Ok(())
    }

    /// Returns when it is to stop, with whether it has all of etcd's changes.
    async fn work(&mut self, signals: &Signals) -> Result<bool> {
        // A loading cluster takes no leases, and ends none.
        while matches!(self.phase, Phase::Load) {
            if let Err(error) = self.advance(signals).await {
                self.recover(error).await?;
            }
        }

        let (leases, source) = (Arc::clone(&self.leases), self.source.clone());
        let work = async {
            let mut has_tried_again = false;
            loop {
                let is_following = matches!(self.phase, Phase::Follow(_));
                signals.is_following.store(is_following, Ordering::Relaxed);
                match self.advance(signals).await {
                    Ok(()) if is_following => return Ok(true),
                    Ok(()) => {}
                    // The connection may have broken just now.
                    Err(error)
                        if signals.is_stopping.load(Ordering::Relaxed)
                            && source::status(&error).is_some() =>
                    {
                        if has_tried_again {
                            return Ok(false);
                        }
                        has_tried_again = true;
                    }
                    Err(error) => self.recover(error).await?,
                }
            }
        };

        tokio::select! {
            biased;
            is_level = work => is_level,
            never = leases.keep(source) => match never {},
        }
    }

    /// Does the current phase, and moves on to the next.
    async fn advance(&mut self, signals: &Signals) -> Result<()> {
        self.source.log_in().await?;
        self.check_identity().await?;
        ensure!(
            !self.has_other_source,
            "Synod holds a copy of another etcd cluster, or of a later state of this one; nothing was \
             changed\nhint: check the etcd endpoint. To replace all of Synod's keys with this etcd's, add \
             --discard-synod-writes --without-revisions"
        );

        if matches!(self.phase, Phase::Load) {
            self.access.check_etcd(&self.source).await?;
        } else {
            self.access.check(&self.source).await?;
        }

        if self.has_unknown_leases {
            survey::check_leases(&self.client, &self.source, &self.keys).await?;
            self.has_unknown_leases = false;
        }

        let Import { client, source, keys, leases, phase, baseline, access, .. } = self;
        match phase {
            Phase::Load => {
                let (revision, attachments) = copy::load(client, source, leases, baseline, access).await?;
                self.begin_following(revision, attachments, parse_revision(revision));
            }
            Phase::Resume => {
                let own = client.record("", Consistency::Linearizable).await?.value.revision;
                let (pages, list) = (Pages::new(keys, etcd_revision(own)), client.list(keys.clone()).at(own));
                match compare_keys(source, pages, list, true, |_| {}).await {
                    Ok(compared) if compared.differences == 0 => {
                        leases.ensure(source, Vec::from_iter(compared.attachments.leases())).await?;
                        self.begin_following(etcd_revision(own), compared.attachments, Some(own));
                    }
                    Err(error) if !source::is_compacted(&error) => return Err(error),
                    Ok(_) | Err(_) => {
                        let reason = "Synod has been written to, and isn't as etcd was at a revision that etcd still has";
                        *phase = Phase::Overwrite(Some(reason.into()));
                    }
                }
            }
            Phase::Overwrite(reason) => {
                if baseline.needs_survey() {
                    survey::check(client, source, keys, baseline).await?;
                    baseline.set_start(Start::Surveyed);
                }
                if let Some(reason) = reason.clone() {
                    baseline.check(client, keys, &reason).await?;
                    ensure!(self.may_drop_revisions, refusal_to_drop_revisions(&reason));
                    self.give_up_revisions(&reason).await?;
                    self.phase = Phase::Overwrite(None);
                } else {
                    let copy = Overwrite { client, source, leases, baseline, can_batch: self.can_administer };
                    let (revision, attachments) = copy.run(keys, access).await?;
                    self.begin_following(revision, attachments, None);
                }
            }
            Phase::Follow(follower) => {
                Following { source, keys, leases, follower, access }.run(signals).await?
            }
        }
        Ok(())
    }

    /// Fails if another store answers at etcd's address. The worst would be Synod itself, whose
    /// writes would come back for ever. Gateways derive their cluster's id from its name, so only a
    /// lease that both sides see tells a namesake from the same cluster.
    async fn check_identity(&self) -> Result<()> {
        let id = source::header(&self.source, &self.keys, 0).await?.cluster_id;
        let mut is_own = false;
        if id == discover_etcd_cluster_id(self.client.cluster()).await
            && let Ok(probe) = self.client.grant(PROBE_TTL).await
        {
            let seen = source::life(&self.source, probe).await;
            self.client.revoke(probe).await?;
            is_own = seen?.is_some();
        }

        ensure!(
            !is_own,
            "the import has stopped, because the etcd endpoint is a gateway of the destination cluster \
             itself"
        );
        ensure!(
            id == self.source_id,
            "the import has stopped, because another cluster answers at the etcd endpoint; none of its \
             data was copied"
        );
        Ok(())
    }

    fn begin_following(&mut self, revision: i64, attachments: Attachments, exact: Option<Revision>) {
        let (client, leases) = (self.client.clone(), Arc::clone(&self.leases));
        let follower = Follower::new(
            client,
            leases,
            self.can_administer,
            attachments,
            revision,
            exact,
            std::mem::take(&mut self.baseline),
        );
        self.phase = Phase::Follow(follower.into());
    }

    /// Says that the keys get new revisions, and raises Synod's above etcd's if it can.
    async fn give_up_revisions(&mut self, reason: &str) -> Result<()> {
        let theirs = source::header(&self.source, &self.keys, 0).await?.revision.unsigned_abs();
        let current =
            async || anyhow::Ok(self.client.record("", Consistency::Linearizable).await?.value.revision);
        let before = current().await?;
        let target = Revision(theirs + REVISION_MARGIN);
        if before.0 < theirs + REVISION_MARGIN / 2 {
            if self.can_administer {
                self.baseline.on_skip(target);
                self.client.administer(&AdminCommand::SkipTo(target)).await?;
            } else if before == Revision::ZERO {
                // Every cluster version takes a restore without keys, from an operator.
                // The revision that is read next shows whether it was refused.
                let _ = self.client.restore_end(target, target.0).await;
            }
        }

        let own = current().await?;
        let watches = if own.0 >= theirs + REVISION_MARGIN / 2 {
            let others =
                if own > before { ". The same applies to watches already open at Synod" } else { "" };
            format!(
                "Synod continues from revision {}, far above etcd's, so fencing tokens keep increasing. A \
                 watch that moves to Synod fails with \"compacted\" and must list its keys again{others}",
                etcd_revision(own)
            )
        } else {
            "Synod's revision can't be raised above etcd's, so FENCING TOKENS MAY DECREASE, and A WATCH \
             THAT MOVES TO SYNOD MAY MISS EVENTS. Restart each client when you move it"
                .into()
        };
        println!(
            "WARNING: revisions can't be kept, because {reason}. {watches}. A transaction that compares a \
             revision fails until the client reads the key again"
        );
        Ok(())
    }

    /// Prepares the next attempt, or returns the error if there is no use in one.
    async fn recover(&mut self, error: anyhow::Error) -> Result<()> {
        if source::is_compacted(&error) {
            self.start_over(None);
        } else if let Some(Inexact(reason)) = error.downcast_ref() {
            self.start_over(Some(reason.clone()));
        } else if let Some((_, text)) = source::status(&error) {
            if text.contains("permission denied") || text.contains("authentication failed") {
                return Err(error);
            }
            println!("lost the connection to etcd; trying again ({text})");
        } else if let Some(RestoreError::Refused(Refusal::NotEmpty { .. })) = error.downcast_ref() {
            self.phase = Phase::Resume;
        } else if matches!(error.downcast_ref(), Some(RestoreError::NoAnswer(_))) {
            println!("Synod isn't responding; trying again");
        } else if error.downcast_ref().is_some_and(|it: &CallError| it.is_unknown() || it.is_retryable()) {
            wait_for_synod(&self.client).await;
        } else {
            return Err(error);
        }

        sleep(PAUSE).await;
        Ok(())
    }

    /// Copies all keys again, for this reason, or because etcd has compacted a revision that is
    /// needed.
    fn start_over(&mut self, reason: Option<String>) {
        let Phase::Follow(follower) = &mut self.phase else {
            println!("etcd has compacted the revision that was being copied; starting over");
            return;
        };
        let reason = reason.unwrap_or_else(|| format!("etcd has compacted revision {}", follower.revision()));
        self.baseline = follower.take_baseline();
        if let Some(revision) = follower.exact_revision() {
            self.baseline.set_start(Start::Exact(revision));
            self.phase = Phase::Overwrite(Some(reason));
        } else {
            println!("{reason}: copying all keys from etcd again");
            self.baseline.set_start(Start::Unknown);
            self.phase = Phase::Overwrite(None);
        }
    }
}

fn refusal_to_drop_revisions(reason: &str) -> String {
    format!(
        "etcd's revisions can't be kept, because {reason}\nhint: import all keys into a new cluster, as its \
         administrator. Or add --without-revisions (and --resume, if some keys are copied), and restart \
         each client when you move it, because the revisions that it knows become invalid"
    )
}
