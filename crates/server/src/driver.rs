//! The main loop of a server. It runs the tasks that the state machine in `machine` requests, and
//! feeds their results back as events. The state machine makes the decisions, and this module does
//! the I/O.

use std::time::Duration;

use anyhow::Result;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use synod_daemon::Failure;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use crate::composition::{Calls, Composition, Stop, is_unattended};
use crate::from_file::{FileServer, HostRoles, RoleFinder, ServerPlan};
use crate::like_etcd::client_ports::ClientPorts;
use crate::like_etcd::decision::Intent;
use crate::like_etcd::directory::DataDirectory;
use crate::like_etcd::home::Stage;
use crate::like_etcd::{Member, MemberConfig, startup_check};
use crate::machine::{Action, End, Event, Machine, Reason, Task};
use crate::self_replacement::Replacer;
use crate::wait::{QUORUM_WAIT, Waiting};

/// How long the other initial members may take to answer when a cluster is being restored. Members
/// that take longer are logged as missing.
const ROLL_CALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The server whose tasks are run: one with a cluster file, or one in etcd mode.
#[derive(Clone, Copy)]
enum Server<'a> {
    File(&'a FileServer),
    Flags(&'a Member<'a>),
}

impl<'a> Server<'a> {
    fn replacer(self) -> &'a Replacer {
        match self {
            Server::File(server) => server.replacer(),
            Server::Flags(member) => &member.roles().replacer,
        }
    }

    fn composition(self) -> &'a Composition {
        match self {
            Server::File(server) => server.composition(),
            Server::Flags(member) => &member.roles().server,
        }
    }
}

/// Runs a server with a cluster file until `stop` completes, or the server can't continue. The
/// future is boxed, so that it is compiled once instead of in each calling crate.
///
/// # Errors
/// Returns a [`synod_daemon::Failure`] if a role has stopped the server.
pub fn run_from_file(plan: ServerPlan, mut stop: Stop) -> BoxFuture<'static, Result<()>> {
    Box::pin(async move {
        let mut server = FileServer::open(plan).await?;
        loop {
            match drive(&mut Machine::new(None), Server::File(&server), &mut stop).await {
                Ok(Some(End::Reopen)) => server = server.reopen().await?,
                ended => return server.finish(ended.map(drop)).await,
            }
        }
    })
}

/// Like [`run_from_file`], but `finder` determines this host's roles by DNS lookups. If a later
/// lookup finds another role, the server stops cleanly and starts again within this process.
///
/// # Errors
/// As for `run_from_file`. Also fails if this host has no role, or if `plan` fails.
pub fn run_found_roles(
    mut finder: RoleFinder,
    plan: Box<dyn Fn(HostRoles) -> Result<ServerPlan> + Send>,
    mut stop: Stop,
) -> BoxFuture<'static, Result<()>> {
    Box::pin(async move {
        loop {
            let found = finder.roles()?;
            let plan = plan(found.clone())?;
            let server = FileServer::open(plan).await?;

            let roles = server.composition().roles();
            let changed = async {
                finder.until_changed(&found, roles.probes()).await;
                // Wait until the roles have read their data. A role that is still reading would
                // keep its directory locked, and the restart needs that lock.
                roles.loaded().await;
            };
            let mut machine = Machine::new(None);
            let ended = tokio::select! {
                biased;
                () = changed => None,
                ended = drive(&mut machine, Server::File(&server), &mut stop) => Some(ended),
            };

            match ended {
                None | Some(Ok(Some(End::Reopen))) => server.finish(Ok(())).await?,
                Some(ended) => return server.finish(ended.map(drop)).await,
            }
        }
    })
}

const RESTART_WITH_CARE: &str = "this member was waiting to rejoin its cluster. Restart it only while that cluster is \
                                 reachable, or it may help to form a new, empty one";

/// Runs a member in etcd mode until `stop` completes.
///
/// # Errors
/// If the member can't start or continue, or has been removed.
pub fn run_like_etcd(config: MemberConfig, mut stop: Stop) -> BoxFuture<'static, Result<()>> {
    let check = startup_check::register(&config);
    Box::pin(async move {
        // The check stays registered for as long as the member runs.
        let _check = check;
        config.warn();
        let mut machine = Machine::new(Some(Intent::of(&config)));
        let ended = run_member(&mut machine, &config, &mut stop).await;

        // A restart would erase the member's memory of its cluster. So exit with the code for
        // unusable data, after which a service manager leaves the member down.
        ended.map_err(|error| {
            let is_restarted = matches!(error.downcast_ref(), None | Some(Failure::Fatal(_)));
            if is_restarted && machine.remembers_cluster() {
                return Failure::data(format!("{error:#}\nhint: {RESTART_WITH_CARE}")).into();
            }
            error
        })
    })
}

/// Drives `machine`, and starts the roles again whenever it asks for that.
async fn run_member(machine: &mut Machine, config: &MemberConfig, stop: &mut Stop) -> Result<()> {
    let ports = ClientPorts::default();
    let mut directory = DataDirectory::lock(config)?;
    loop {
        let member = Member::new(config, &ports, &directory);
        match drive(machine, Server::Flags(&member), stop).await {
            Ok(Some(End::Loaded)) => member.finish_load().await?,
            Ok(Some(End::Retry)) => member.finish(Ok(())).await?,
            Ok(Some(End::Reopen)) => {
                member.abandon().await;
                tokio::select! {
                    biased;
                    () = &mut *stop => return Ok(()),
                    () = directory.until_settled() => {}
                }

                // Release the old lock before taking the new one, because the path may still
                // lead to the same directory.
                drop(directory);
                directory = DataDirectory::lock(config)?;
            }
            ended => return member.finish(ended.map(drop)).await,
        }
    }
}

/// Runs the state machine until it requests that the roles stop, and returns that request. A
/// request to exit (`End::Stop`) is returned as an error. Returns `None` if `stop` completed first.
async fn drive(machine: &mut Machine, server: Server<'_>, stop: &mut Stop) -> Result<Option<End>> {
    let began = Instant::now();
    let mut tasks = FuturesUnordered::new();
    let mut waiting = Waiting::begin();
    let mut event = Some(Event::Begin);

    loop {
        if let Some(Event::Started(_)) = event {
            waiting = Waiting::begin();
        }

        let actions = event.map(|event| machine.on(began.elapsed(), event)).unwrap_or_default();
        if let Server::Flags(member) = server {
            member.set_withdrawn(machine.is_withdrawn());
        }

        for action in actions {
            match action {
                Action::Do(task) => tasks.push(perform(server, task)),
                Action::Wait(why) => {
                    if matches!(server, Server::Flags(_)) && why.extends_startup() {
                        synod_console::still_starting();
                    }
                    tasks.push(perform(server, Task::Sleep(waiting.note(&why))));
                }
                Action::Cancel => tasks.clear(),
                Action::End(End::Stop(reason)) => {
                    // Cancel the tasks first. `record` may write the file `member.json`, and a task
                    // may be holding the lock on that file.
                    tasks.clear();
                    return Err(record(server, *reason).await.into_error(machine.deployment()));
                }
                Action::End(end) => return Ok(Some(end)),
            }
        }

        event = tokio::select! {
            biased;
            () = &mut *stop => return Ok(None),
            done = tasks.next() => done.expect("each state waits for a task")?,
        };
    }
}

/// Saves the reason for stopping, if the next start needs to know it.
async fn record(server: Server<'_>, reason: Reason) -> Reason {
    if let (Server::Flags(member), Some(stage)) = (server, reason.stage()) {
        member.record_stage(stage).await;
    }

    match reason {
        Reason::Twin(halt) => Reason::Twin(server.composition().roles().stop_for_good(halt)),
        other => other,
    }
}

/// Runs a task, and returns its event.
///
/// While a member in etcd mode waits to join, to form a cluster or to replace its disk, it repeats
/// one task. A volume may be mounted during that wait. If the data directory has changed when such
/// a task ends, this function returns `Event::DirectoryChanged` instead of the task's event.
async fn perform(server: Server<'_>, task: Task) -> Result<Option<Event>> {
    let is_round_of_wait = matches!(task, Task::AskSeeds(None) | Task::Survey | Task::Examine);
    let result = run_task(server, task).await;

    // A task can take seconds, so the directory is checked after it, just before the state machine
    // acts on the result.
    if is_round_of_wait
        && let Server::Flags(member) = server
        && member.has_directory_changed().await
    {
        return Ok(Some(Event::DirectoryChanged));
    }
    result
}

async fn run_task(server: Server<'_>, task: Task) -> Result<Option<Event>> {
    let calls = || Calls::listen(server.composition());
    let cannot_replace = |error: anyhow::Error| Event::CannotReplace(format!("{error:#}"));
    Ok(Some(match (task, server) {
        (Task::Sleep(time), _) => {
            sleep(time).await;
            Event::Timer
        }
        (Task::LookAround, _) => {
            server.composition().roles().look_around();
            return Ok(None);
        }
        (Task::AwaitRoleStop, _) => Event::RoleStopped(server.composition().roles().next_stop().await),
        (Task::AwaitClaim, _) => Event::Claimed(calls().until_claimed().await.into()),
        (Task::AwaitTwin, _) => {
            let twin = calls().until_twin(|own| match server {
                Server::File(server) => is_unattended(&server.founder().cluster, own),
                Server::Flags(member) => member.roles().home.record.is_unattended(),
            });
            Event::Twin(Box::pin(twin).await.into())
        }

        (Task::Examine, _) => Event::Examined(server.replacer().examine(server.composition()).await?),
        (Task::Confirm, _) => {
            Event::Confirmed(Box::pin(server.replacer().confirm(server.composition())).await)
        }
        (Task::SetAside(label, lost), _) => {
            let result = server.replacer().set_aside(server.composition(), label, lost).await;
            result.map_or_else(cannot_replace, |()| Event::SetAside)
        }
        (Task::Replace, _) => {
            Box::pin(server.replacer().replace()).await.map_or_else(cannot_replace, |()| Event::Timer)
        }

        (Task::Start(None), Server::File(server)) => Event::Started(server.start().await?),
        (Task::Survey, Server::File(server)) => Event::Surveyed(Box::pin(server.survey()).await),
        (Task::Form, Server::File(server)) => Event::Blocked(Box::pin(server.founder().step()).await),
        (Task::AwaitReplacement, Server::File(server)) => {
            Event::Replaced(Box::pin(server.until_replaced()).await)
        }
        (Task::Serve, Server::File(server)) => match server.serve().await {},

        (Task::Observe(chore), Server::Flags(member)) => Event::Found(member.observe(chore)?),
        (Task::AskSeeds(home), Server::Flags(member)) => {
            let reply = Box::pin(member.ask_seeds(home.as_deref())).await?;
            reply.map_or_else(Event::Blocked, |(seed, report)| Event::Seed(seed, report))
        }
        (Task::Start(Some(origin)), Server::Flags(member)) => {
            Box::pin(member.start(origin)).await?.map_or_else(Event::Blocked, Event::Started)
        }
        (Task::Count, Server::Flags(member)) => {
            Event::Counted { all_answer: Box::pin(member.roles().are_all_empty()).await }
        }
        (Task::CallRoll, Server::Flags(member)) => {
            Box::pin(member.founder().call_roll(ROLL_CALL_TIMEOUT))
                .await
                .inspect(|why| info!(reason = %why, "the server is not ready yet"));
            return Ok(None);
        }
        (Task::Survey, Server::Flags(member)) => Event::Surveyed(Box::pin(member.survey()).await?),
        (Task::NoteLeftOut, Server::Flags(member)) => {
            member.record_stage(Stage::LeftOut).await;
            return Ok(None);
        }
        (Task::Form, Server::Flags(member)) => Event::Blocked(Box::pin(member.founder().step()).await),
        (Task::Load, Server::Flags(member)) => Box::pin(member.load()).await.map(|()| Event::Loaded)?,
        (Task::Serve, Server::Flags(member)) => match Box::pin(member.serve()).await? {},
        (Task::TendPeers, Server::Flags(member)) => match Box::pin(member.tend_peers()).await {},
        (Task::Propose, Server::Flags(member)) => {
            member.roles().start_role(synod_protocol::ProposerId);
            return Ok(None);
        }
        (Task::Look(seen), Server::Flags(member)) => {
            let known = member.roles().next_list(seen).await;
            Event::Listed(known, member.roles().own().acceptor().await.map(|status| status.formation))
        }
        (Task::Settle(limit), Server::Flags(member)) => {
            let registry = &member.roles().registry;
            // On slow disks, the timeout is extended by the disk delay of four round trips to a
            // quorum. One wouldn't be enough, because a new leader may first have to be elected,
            // and then send the last roster to the acceptors again.
            let settled = registry.within(limit, 4, Box::pin(registry.settled())).await;
            Event::Settled(settled.map(|_| registry.known()))
        }
        (Task::AwaitQuorum, Server::Flags(member)) => {
            let registry = &member.roles().registry;
            if registry.within(QUORUM_WAIT, 4, Box::pin(registry.settled())).await.is_some() {
                warn!(
                    hint = "remove the flag: it drops the other members if a later start finds no quorum",
                    "ignoring --force-new-cluster, because an earlier start had it too, and the cluster has a quorum"
                );
                return Ok(None);
            }
            Event::NoQuorum
        }
        (Task::AwaitForgotten, Server::Flags(member)) => {
            Box::pin(calls().until_forgotten(&member.roles().registry)).await;
            Event::Forgotten
        }

        (task, _) => unreachable!("{task:?} is for the other kind of server"),
    }))
}

#[cfg(test)]
mod tests;
