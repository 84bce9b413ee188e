//! etcd mode, in which a server is a drop-in replacement for etcd. It accepts etcd's flags, and
//! treats its data directory as etcd would.
//!
//! | data directory | what the member does |
//! |---|---|
//! | empty | Forms a cluster with the members of `--initial-cluster`, or joins a running one. |
//! | Synod's data | Resumes with that data. With `--force-new-cluster`, drops the other members. |
//! | the output of `etcdutl snapshot restore` | Loads the snapshot into a new cluster. |
//! | data that etcd has served from | Refuses to start. |
//!
//! The state machine in `machine` chooses among these cases. This file has the tasks that the state
//! machine requests.
//!
//! These modules use the following terms:
//!
//! - A *home* is the directory with a member's data, normally `member` in the data directory.
//! - The *member record* is the file `member.json` in the home.
//! - A *seed* is another member in `--initial-cluster`, which is asked about the running cluster.
//! - A *load* fills a new cluster from a snapshot, or from old data with `--force-new-cluster`.

mod certificates;
mod check;
pub(crate) mod client_ports;
mod compaction;
mod config;
pub(crate) mod decision;
pub(crate) mod directory;
mod etcd_member;
pub(crate) mod files;
mod flag_sources;
pub mod flag_table;
pub mod flag_types;
pub mod flags;
mod gate;
pub(crate) mod home;
mod join;
mod legacy;
pub(crate) mod load;
mod log_outputs;
mod own_roles;
mod plan;
mod ports;
mod quota;
mod request_size;
mod roles;
mod serving;
pub(crate) mod startup_check;
mod whereabouts;
mod yaml;

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::Result;
use synod_admin::bootstrap::UnattendedFormation;
use synod_gateway::member_list::{Known, Report};
use synod_gateway::syntax::is_connectable;
use synod_protocol::{AcceptorId, LearnerId};
use tokio::sync::OnceCell;
use tracing::warn;

use crate::composition::{Founder, Founding, listening_time};
use crate::wait::Wait;
use client_ports::ClientPorts;
pub use config::MemberConfig;
use decision::{Chore, Content, Found, Loading};
use directory::DataDirectory;
use home::{Home, Record, Stage, keep_etcd_out};
use join::Seeds;
use legacy::FORMING_FILE;
use load::Source;
use roles::MemberRoles;

/// How a starting member gets its home directory.
#[derive(Debug)]
pub(crate) enum Origin {
    /// The member is an initial member in `--initial-cluster`, and creates a new home.
    Flags,
    /// The member joins a running cluster, and creates a new home. `seed` is the address that
    /// reported the cluster. The member list in `known` already has this member, under `number`.
    Announced { seed: String, number: u16, known: Known },
    /// The member resumes with its existing home.
    Home(Box<Home>),
    /// The member fills a new cluster from this source. The home is present if an interrupted load
    /// is being resumed.
    Load(Source, Option<Box<Home>>),
}

/// The facts that the state machine needs about a server that has just started. In etcd mode, only
/// the acceptor runs at that point. A server with a cluster file has started all its roles.
#[derive(Debug, Default)]
pub(crate) struct Started {
    /// The member's home directory. `None` for a server with a cluster file.
    pub(crate) home: Option<Box<Home>>,
    /// Whether the server must form its cluster, unless that cluster turns out to exist.
    pub(crate) needs_formation: bool,
    /// Whether the cluster must be loaded, from a snapshot or from the member's own old state.
    pub(crate) is_load: bool,
    /// How long to listen for connections from an existing cluster, which would show that this
    /// server's data is missing or outdated. Every running peer would connect within this time.
    /// `None` if peers can't connect to this server's URLs.
    pub(crate) listening_time: Option<Duration>,
    /// How long to wait before automatically replacing the acceptor's lost disk. `None` if the
    /// setting `heal_after` is off, or if this server can't replace that disk.
    pub(crate) heal_after: Option<Duration>,
}

/// The tasks of a member in etcd mode. A new `Member` is created whenever the roles start again.
pub(crate) struct Member<'a> {
    config: &'a MemberConfig,
    ports: &'a ClientPorts,
    directory: &'a DataDirectory,
    /// The path of the new home that this run creates, if any.
    new_home: OnceLock<PathBuf>,
    seeds: OnceCell<Seeds>,
    source: OnceLock<Source>,
    roles: OnceLock<Box<MemberRoles>>,
}

impl<'a> Member<'a> {
    pub(crate) fn new(
        config: &'a MemberConfig,
        ports: &'a ClientPorts,
        directory: &'a DataDirectory,
    ) -> Self {
        let (new_home, seeds, source, roles) = Default::default();
        Member { config, ports, directory, new_home, seeds, source, roles }
    }

    /// Sets whether the peer port refuses the queries of other initial members.
    pub(crate) fn set_withdrawn(&self, is_withdrawn: bool) {
        if let Some(roles) = self.roles.get() {
            roles.gate.set_withdrawn(is_withdrawn);
        }
    }

    pub(crate) fn roles(&self) -> &MemberRoles {
        self.roles.get().expect("the machine starts the roles first")
    }

    /// Makes the change `chore` to the data directory, if one is given, and then reads the
    /// directory.
    pub(crate) fn observe(&self, chore: Option<Chore>) -> Result<Found> {
        let directory = self.directory;
        match chore {
            Some(Chore::Install) => directory.install_loaded()?,
            Some(Chore::AbandonLoad) => directory.set_aside(&directory.loading(), "abandoned")?,
            Some(Chore::AbandonFormation) => directory.set_aside(&directory.member(), "unformed")?,
            Some(Chore::NoteForce(mut home)) => {
                home.record.was_forced = self.config.forces_new_cluster();
                home.save_record()?;
            }
            None => {}
        }

        Ok(directory.observe(self.config))
    }

    /// Whether the data directory has changed since the member chose how to start, for example
    /// because a volume was mounted.
    ///
    /// Before the roles have started, this function is called only by a member that found the
    /// directory empty. So any content then counts as a change.
    pub(crate) async fn has_directory_changed(&self) -> bool {
        if self.directory.is_replaced() {
            return true;
        }

        match self.roles.get() {
            Some(roles) => roles.is_record_replaced().await,
            None => !matches!(
                self.directory.observe(self.config),
                Found { content: Content::Nothing, loading: Loading::Nothing }
            ),
        }
    }

    /// Remembers `path` as the new home that this start creates. From this point on, health probes
    /// report `why` as the reason that the member isn't ready.
    async fn begin_home(&self, path: PathBuf, why: &'static str) -> Result<&Path> {
        let path = self.new_home.get_or_init(|| path);
        self.ports.on_starting(self.config, path, why).await?;
        Ok(path)
    }

    async fn resume_home(&self, home: &Home) -> Result<()> {
        keep_etcd_out(&self.directory.member())?;
        self.ports
            .on_starting(
                self.config,
                &home.path,
                "the member is loading its data or waiting for the other members",
            )
            .await
    }

    async fn seeds_of_joiner(&self) -> Result<&Seeds> {
        let begin = || async {
            let path = self
                .begin_home(self.directory.member(), "the member is waiting for the other members")
                .await?;
            Seeds::of_joiner(self.config, path)
        };
        self.seeds.get_or_try_init(begin).await
    }

    /// Asks the members of `--initial-cluster` for their cluster. `home` is this member's
    /// directory, or `None` if it joins without data. Returns a seed's address and its report, or
    /// the reason to wait.
    pub(crate) async fn ask_seeds(&self, home: Option<&Home>) -> Result<Result<(String, Report), Wait>> {
        let Some(home) = home else {
            let seeds = self.seeds_of_joiner().await?;
            let may_replace = self.config.heal_after.is_some();
            return Ok(seeds
                .ask(|list| list.at(&self.config.peer_urls).any(|own| may_replace || !own.is_admitted))
                .await);
        };

        self.resume_home(home).await?;
        Ok(match Seeds::of(self.config, &home.path) {
            Ok(seeds) => seeds.ask(|_| true).await,
            Err(why) => Err(Wait::SilentSeeds(why.to_string())),
        })
    }

    /// Creates or opens the home, opens the peer ports, and starts the acceptor.
    pub(crate) async fn start(&self, origin: Origin) -> Result<Result<Started, Wait>> {
        let Member { config, directory, .. } = *self;
        let home = match origin {
            Origin::Flags => {
                let record = Record::of_flags(config)?;
                Home::create(
                    self.begin_home(directory.member(), "the member is waiting for the other members")
                        .await?
                        .into(),
                    record,
                )?
            }
            Origin::Announced { seed, number, known } => {
                let mut record =
                    match self.seeds_of_joiner().await?.value_bytes(&seed, &config.peer_urls[0]).await {
                        Ok(value_bytes) => Record::in_cluster(config, number, known, value_bytes),
                        Err(why) => return Ok(Err(why)),
                    };
                record.was_forced = config.forces_new_cluster();
                Home::create(directory.member(), record)?
            }
            Origin::Home(mut home) => {
                self.resume_home(&home).await?;
                Box::pin(join::update_list(config, &mut home)).await;
                *home
            }
            Origin::Load(source, begun) => {
                let source = self.source.get_or_init(|| source);
                let path = self
                    .begin_home(
                        directory.loading(),
                        "the member is loading the data of a new cluster or waiting for the other members",
                    )
                    .await?;
                match begun {
                    Some(home) => *home,
                    None => load::still_starting(source.prepare(config, path.into())).await?,
                }
            }
        };

        let is_load = self.source.get().is_some();
        if !is_load {
            serving::warn_of_flags(config, &home);
        }

        let roles = MemberRoles::start(config, home).await?;
        let MemberRoles { home, cluster, .. } = &**self.roles.get_or_init(|| roles.into());
        let can_replace = !is_load && home.record.known.can_replace_disk_of(home.record.own());
        Ok(Ok(Started {
            heal_after: if can_replace { config.heal_after } else { None },
            home: Some(home.clone().into()),
            needs_formation: !home.is_formed() || home.is_legacy && home.path.join(FORMING_FILE).exists(),
            is_load,
            listening_time: config
                .peer_urls
                .iter()
                .any(|url| is_connectable(url))
                .then(|| listening_time(cluster)),
        }))
    }

    /// Creates the `Founder`, which carries out this member's part in forming a new cluster.
    ///
    /// Each initial member prepares only its own acceptor. The cluster therefore forms only if all
    /// of them agree on the members, `--initial-cluster-token` and the snapshot. The exception is a
    /// directory from release 0.1.1, whose member prepares all acceptors, as a server with a
    /// cluster file does.
    pub(crate) fn founder(&self) -> Founder<'_> {
        let MemberRoles { cluster, home: Home { record, is_legacy, .. }, .. } = self.roles();
        let mut founder = Founder { list: Some(&record.known.list), ..Founder::of_file(cluster) };
        if !is_legacy {
            founder.formation = UnattendedFormation {
                formation: record.formation.into(),
                only: Some(AcceptorId(record.number)),
                annotation: Some(record.known.list.annotation()),
                is_for_load: record.source.is_some() || self.config.awaits_restore,
                descent: self.source.get().map(|source| source.descent(record)).unwrap_or_default(),
            };
        }
        founder
    }

    /// Determines the progress of the formation. If the formation is complete, records that in the
    /// home. A cluster that must still be loaded is recorded later, by `finish_load`.
    pub(crate) async fn survey(&self) -> Result<Founding> {
        let roles = self.roles();
        let founding = if roles.home.is_legacy {
            roles.start_role(LearnerId);
            roles.server.roles().loaded().await;
            self.founder().survey().await
        } else {
            roles.survey().await
        };

        match founding {
            Founding::Done if roles.home.is_legacy => {
                std::fs::remove_file(roles.home.path.join(FORMING_FILE))?
            }
            Founding::Done if self.source.get().is_none() => {
                roles.update(|record| record.known = roles.registry.known()).await?
            }
            _ => {}
        }
        Ok(founding)
    }

    pub(crate) async fn load(&self) -> Result<()> {
        load::load(self.roles(), self.source.get().expect("a load has its source")).await
    }

    pub(crate) async fn serve(&self) -> Result<Infallible> {
        serving::serve(self.config, self.ports, self.roles()).await
    }

    /// Runs the member's background work. It tracks members that don't run at their listed URLs,
    /// controls access to the peer port, and checks the member record for corruption.
    pub(crate) async fn tend_peers(&self) -> Infallible {
        let roles = self.roles();
        tokio::select! {
            biased;
            never = whereabouts::check_own(roles, &self.config.peer_urls) => never,
            never = whereabouts::follow_others(roles) => never,
            never = roles.gate.confirm_shown_keys() => never,
            never = roles.gate.review() => never,
            never = roles.scrub_record() => never,
        }
    }

    /// Saves `stage` in the member record, for the next start.
    pub(crate) async fn record_stage(&self, stage: Stage) {
        // Don't write if the directory has changed. If a removed member's directory was wiped, the
        // write would recreate it. If a volume was mounted, the write would replace its record.
        if let Some(roles) = self.roles.get()
            && !self.has_directory_changed().await
            && let Err(error) = roles.update(|record| record.stage = stage).await
        {
            warn!(
                error = %format_args!("{error:#}"),
                "cannot record why this member is stopping; the next start will check again"
            );
        }
    }

    /// Stops the roles. If this start created a home and no role has run in it, also removes that
    /// home, so that a refused start leaves no files behind.
    pub(crate) async fn finish(self, mut ended: Result<()>) -> Result<()> {
        if let Some(roles) = self.roles.into_inner() {
            if ended.is_ok() {
                roles.repair_record().await;
            }
            ended = roles.server.finish(ended).await;
        }

        self.new_home.get().inspect(|path| self.directory.remove_if_unused(path));
        ended
    }

    /// Stops the roles without writing to the data directory, which has changed since they started.
    pub(crate) async fn abandon(self) {
        if let Some(roles) = self.roles.into_inner() {
            // A role may fail because its directory is gone. It has logged that, and the next start
            // reads the new directory.
            let _ = roles.server.finish(Ok(())).await;
        }
    }

    /// Stops the roles, and marks their home as loaded.
    pub(crate) async fn finish_load(self) -> Result<()> {
        let mut home = self.roles().home.clone();
        home.record.known.cluster = self.roles().registry.known().cluster;
        home.record.stage = Stage::Loaded;

        self.finish(Ok(())).await?;
        load::wait_until_closed(&home).await;
        home.save_record()
    }
}
