//! A server in etcd's place: it takes etcd's flags, and treats its data directory as etcd would.
//!
//! | the directory has | the member |
//! |---|---|
//! | nothing | forms a cluster with those of `--initial-cluster`, or joins a running one |
//! | a state of Synod's | goes on with it; with `--force-new-cluster`, alone |
//! | what `etcdutl snapshot restore` has made | loads it into a new cluster |
//! | what etcd has served from | refuses to start |
//!
//! A start has three steps: `directory` observes, `decision` decides, and this file carries that
//! out.

pub mod certificates;
mod compaction;
mod config;
mod decision;
mod directory;
mod etcd_member;
mod files;
mod flag_sources;
pub mod flag_table;
pub mod flag_types;
pub mod flags;
mod gate;
mod home;
mod join;
mod legacy;
mod load;
mod log_outputs;
mod loss;
mod own_roles;
pub mod plan;
mod quota;
mod roles;
mod serving;
mod sole_voter;

use std::ops::ControlFlow;

use anyhow::Result;
use futures::future::BoxFuture;
use synod_daemon::Failure;

use crate::composition::Stop;
use crate::gateway::ClientPorts;
pub use config::MemberConfig;
use decision::{Decision, Intent, Refusal, decide};
use directory::DataDirectory;
use home::{Home, Record, keep_etcd_out};
use load::Source;
use loss::{LostVote, Others, lost_vote};
pub use serving::Removed;

/// Runs one member until `stop` completes.
///
/// # Errors
/// If it can't start or go on, or has been removed.
pub fn run(config: MemberConfig, ports: Box<dyn ClientPorts>, stop: Stop) -> BoxFuture<'static, Result<()>> {
    Box::pin(async move {
        config.warn();
        let directory = DataDirectory::lock(&config)?;
        let mut start = Start { intent: Intent::of(&config), config, directory, ports, stop };
        loop {
            let decision = decide(start.directory.observe(&start.config), &start.intent);
            if start.carry_out(decision).await?.is_break() {
                return Ok(());
            }
        }
    })
}

struct Start {
    config: MemberConfig,
    intent: Intent,
    directory: DataDirectory,
    ports: Box<dyn ClientPorts>,
    stop: Stop,
}

impl Start {
    /// Breaks once the member was asked to stop.
    async fn carry_out(&mut self, decision: Decision) -> Result<ControlFlow<()>> {
        let directory = &self.directory;
        match decision {
            Decision::Form => return self.begin(Some(Record::of_flags(&self.config)?)).await,
            Decision::Join => return self.begin(None).await,
            Decision::Resume(home) => return self.resume(*home).await,
            Decision::Load(restored, begun) => return self.load(Source::Snapshot(restored), begun).await,
            Decision::Force(home, begun) => return self.load(Source::OwnState(home), begun).await,
            Decision::Install => directory.install_loaded()?,
            Decision::AbandonLoad => directory.set_aside(&directory.loading(), "abandoned")?,
            Decision::AbandonFormation => directory.set_aside(&directory.member(), "unformed")?,
            Decision::NoteForce(mut home) => {
                home.record.was_forced = self.config.forces_new_cluster();
                home.save_record()?;
            }
            Decision::Refuse(Refusal::Unusable(why)) => return Err(why),
            Decision::Refuse(Refusal::Removed) => return Err(Failure::data(Removed).into()),
            Decision::Refuse(Refusal::Outdated(home)) => return Err(sole_voter::outdated(&home.record)),
            Decision::Refuse(Refusal::Anothers(owner, own)) => {
                return Err(lost_vote(
                    &format!("it is that of {owner}, and not of {}", own.name),
                    &own,
                    Others::NotAsked,
                ));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Serves from a new home: as this `founder`, or else as the running cluster says.
    async fn begin(&mut self, founder: Option<Record>) -> Result<ControlFlow<()>> {
        let Start { config, directory, ports, stop, .. } = self;
        let path = directory.member();
        let served = async {
            ports.on_starting(&path, "it waits for the other members").await?;
            let record = match founder {
                Some(record) => record,
                None => tokio::select! {
                    biased;
                    () = &mut *stop => return Ok(()),
                    record = Box::pin(join::find_own_entry(config, &path)) => record?,
                },
            };
            Box::pin(serving::serve(config, &**ports, Home::create(path.clone(), record)?, stop)).await
        };
        let served = served.await;
        directory.remove_if_unused(&path);
        served.map(ControlFlow::Break)
    }

    async fn resume(&mut self, mut home: Home) -> Result<ControlFlow<()>> {
        let Start { config, directory, ports, stop, intent } = self;
        keep_etcd_out(&directory.member())?;
        ports.on_starting(&home.path, "it loads its data, or waits for the other members").await?;
        Box::pin(join::check_owner(config, &home)).await?;
        Box::pin(join::update_list(config, &mut home)).await;
        let may_force =
            config.forces_new_cluster() && home.is_formed() && home.record.known.list.members.len() == 1;
        match Box::pin(serving::serve(config, &**ports, home, stop)).await {
            // Only its acceptor can tell that a sole member needs `--force-new-cluster`.
            Err(error) if error.is::<LostVote>() && may_force && !intent.has_lost_vote => {
                intent.has_lost_vote = true;
                Ok(ControlFlow::Continue(()))
            }
            served => served.map(ControlFlow::Break),
        }
    }

    async fn load(&mut self, source: Source, begun: Option<Box<Home>>) -> Result<ControlFlow<()>> {
        let path = self.directory.loading();
        self.intent.has_lost_vote = false;
        self.ports.on_starting(&path, "it loads a new cluster, or waits for its other members").await?;
        let loaded = Box::pin(load::run(&self.config, source, path.clone(), begun, &mut self.stop)).await;
        self.directory.remove_if_unused(&path);
        Ok(loaded?.map_or(ControlFlow::Break(()), ControlFlow::Continue))
    }
}

#[cfg(test)]
mod tests;
