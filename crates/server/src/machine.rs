//! The life cycle of a server as a state machine without I/O, both for a server with a cluster file
//! and for a member in etcd mode. `driver` runs its actions.
//!
//! A *home* is the directory with a member's data in etcd mode. A *sole voter* is a cluster's only
//! voting member. In `Replacing`, a server replaces its acceptor's lost disk
//! automatically. The setting `heal_after` enables that, and is the time for which the server first
//! waits for a missing volume to be mounted.
//!
//! | state | activity | next state |
//! |---|---|---|
//! | `Observing` | Reads the data directory. | `Joining`, `Checking` or `Starting` |
//! | `Joining` | Looks for itself in a running cluster's member list, and starts. | `Serving` |
//! | `Checking` | Asks the cluster whether the directory is another member's. | `Starting` |
//! | `Starting` | Opens the ports, and starts the roles. | `Forming`, `Listening` or `Serving` |
//! | `Forming` | Forms a cluster with its initial members. | `Loading`, `Serving` or `Lingering` |
//! | `Lingering` | Stays up briefly, so that all initial members see that they disagree. | exit |
//! | `Loading` | Loads a snapshot or recovered state into the new cluster. | `Observing` |
//! | `Listening` | As a sole voter, listens for members that its home doesn't list. | `Serving` |
//! | `Replacing` | Replaces the acceptor's disk if it is empty or corrupt. | `Serving` |
//! | `Serving` | Serves clients, and follows the member list. | `Explaining`, if it can't vote |
//! | `Explaining` | Checks for a quorum, to choose its error's advice. | exit, or `Observing` |
//!
//! The table shows the usual transitions. The server can also stop in any state, for a [`Reason`].
//! A server with a cluster file begins in `Starting`, because its operator has specified its roles.
//!
//! With `heal_after`, a voter passes through `Replacing` before `Serving`, if the other voters can
//! replace its disk. If a member has lost its whole home, it would normally exit in `Joining` or
//! `Forming`. With `heal_after`, it waits in that state instead, and then creates a new home under
//! its old identity.
//!
//! A volume may be mounted while a server waits. A member in etcd mode therefore checks its
//! directory at each retry in `Joining`, `Forming` and `Replacing`, and starts again if the
//! directory has changed. A server with a cluster file does so only in `Replacing`.
//!
//! The driver runs all [`Action`]s concurrently, and each yields at most one [`Event`]. An event
//! that the current state doesn't expect comes from an action of an earlier state, and is dropped.

mod interface;
mod reason;
mod rejoin;
mod replacing;

use std::time::Duration;

use synod_daemon::RoleStop;
use synod_gateway::member_list::ACCEPTOR_TIMEOUT;
use synod_gateway::member_list::{Entry, Known, Report};
use synod_protocol::advice::Deployment;
use synod_protocol::message::Formation;
use synod_protocol::{HaltCause, NodeId};
use tracing::{info, warn};

use crate::composition::{Claim, Founding};
use crate::like_etcd::decision::{Decision, Found, Intent, Refusal, decide};
use crate::like_etcd::home::Home;
use crate::like_etcd::load::Source;
use crate::like_etcd::{Origin, Started};
use crate::wait::{QUORUM_WAIT, Wait};
pub(crate) use interface::{Action, End, Event, Task};
pub(crate) use reason::Reason;
pub(crate) use reason::Removed;
use reason::{Loss, Others};
use rejoin::Rejoin;
use replacing::{Replacing, Step};

/// How long a sole voter waits for its own acceptor's roster before it serves. It compares that
/// roster with those of the peers that connect, to detect that its directory is outdated.
const ACCEPTOR_WAIT: Duration = Duration::from_secs(5);
/// How long a member stays up after it has found that the initial members disagree about the new
/// cluster. This gives the other members time to find the disagreement too.
const LINGER_TIME: Duration = Duration::from_secs(2);

#[derive(Debug)]
enum State {
    Observing,
    /// The member has no data. If a member list without a quorum shows it as a voter, it waits for
    /// a quorum to confirm that list. The field is the time at which this wait began.
    Joining(Option<Duration>),
    Checking(Box<Home>),
    Starting,
    Forming(Forming),
    Lingering,
    Loading,
    Listening,
    Replacing(Replacing),
    Serving,
    Explaining(Loss),
    Ended,
}

/// The data of the state `Forming`, which tracks *claims*. A claim is a connection from a running
/// cluster that lists this server as a member. A claimed server must not form a cluster, because
/// that would create an empty duplicate of the running one.
#[derive(Debug, Default)]
struct Forming {
    /// Until this time, the server only listens for claims, and doesn't begin a formation.
    listens_until: Duration,
    /// The latest claim by a running cluster that hasn't been handled yet.
    claim: Option<Box<Claim>>,
    /// When the first claim was handled.
    claimed_since: Option<Duration>,
}

/// The state machine that determines a server's next actions. Times are durations since an
/// arbitrary fixed moment.
#[derive(Debug)]
pub(crate) struct Machine {
    state: State,
    /// The kind of start that etcd's flags request. `None` for a server with a cluster file.
    intent: Option<Intent>,
    /// The facts about the running roles. `roles.home` is kept up to date with the newest member
    /// list that includes this member.
    roles: Started,
    /// The report that the acceptor has stopped, kept until the machine has determined what to do.
    acceptor_stop: Option<RoleStop>,
    rejoin: Rejoin,
}

fn tasks<const N: usize>(tasks: [Task; N]) -> Vec<Action> {
    tasks.map(Action::Do).into()
}

fn warn_of_no_replacement(why: &str) {
    warn!(reason = %why, "this member doesn't replace its disk, although heal_after is set");
}

impl Machine {
    pub(crate) fn new(intent: Option<Intent>) -> Machine {
        Machine {
            state: State::Ended,
            intent,
            roles: Started::default(),
            acceptor_stop: None,
            rejoin: Rejoin::default(),
        }
    }

    pub(crate) fn deployment(&self) -> Deployment {
        if self.intent.is_some() { Deployment::LikeEtcd } else { Deployment::Server }
    }

    /// Whether this member has heard from its cluster, but doesn't serve in it; see [`rejoin`].
    pub(crate) fn remembers_cluster(&self) -> bool {
        self.rejoin.forbids_formation() && !self.roles.is_load
    }

    /// Whether this member must appear to be down to the other initial members.
    pub(crate) fn is_withdrawn(&self) -> bool {
        matches!(self.state, State::Forming(_)) && self.remembers_cluster()
    }

    /// Handles an event, and returns the actions to run.
    pub(crate) fn on(&mut self, now: Duration, event: Event) -> Vec<Action> {
        use State::{
            Checking, Ended, Explaining, Forming, Joining, Lingering, Listening, Loading, Observing,
            Replacing, Serving, Starting,
        };

        let has_flags = self.intent.is_some();
        let deployment = self.deployment();
        match (&mut self.state, event) {
            (Ended, Event::Begin) if has_flags => self.enter(Observing, Task::Observe(None)),
            (Ended, Event::Begin) => self.enter(Starting, Task::Start(None)),
            (Observing, Event::Found(found)) => self.on_found(found),
            (Joining(_) | Forming(_) | Replacing(_), Event::DirectoryChanged) => self.reopen(),

            (Joining(_), Event::Seed(seed, report)) => self.on_seed_of_joiner(now, seed, report),
            (Joining(_), Event::Timer) => tasks([Task::AskSeeds(None)]),
            (Checking(_), Event::Seed(_, report)) => self.check_owner(Some(report)),
            // The cluster can't be asked, so skip the check. As in etcd, a member that has data
            // must be able to start without a usable `--initial-cluster`.
            (Checking(_), Event::Blocked(_)) => self.check_owner(None),
            (Joining(_) | Starting, Event::Started(roles)) => self.on_started(now, roles),

            (Forming(_), Event::Timer) => tasks([Task::Survey]),
            (Forming(_), Event::Surveyed(founding)) => self.on_surveyed(now, founding),
            (Forming(_), Event::Counted { all_answer }) => {
                let delay = self.intent().heal_after.unwrap_or_default();
                let wait = self.rejoin.on_empty_round(now, delay, all_answer);
                vec![wait.map_or(Action::Do(Task::Survey), Action::Wait)]
            }
            (Forming(forming), Event::Claimed(claim)) => {
                forming.listens_until = now + self.roles.listening_time.unwrap_or_default();
                if self.intent.as_ref().is_some_and(|it| it.heal_after.is_some()) {
                    self.rejoin.note_claim(&claim);
                }
                forming.claim = Some(claim);
                tasks([Task::AwaitClaim])
            }
            (Forming(_), Event::Blocked(Wait::Disagreement(_))) if has_flags => {
                self.enter(Lingering, Task::Sleep(LINGER_TIME))
            }
            (Joining(_) | Forming(_), Event::Blocked(why)) => vec![Action::Wait(why)],
            (Lingering, Event::Timer) => self.stop(Reason::Disagreement),
            (Loading, Event::Loaded) => self.end(End::Loaded),

            (Replacing(_), Event::Timer) => tasks([Task::Examine]),
            (Replacing(_), Event::CannotReplace(why)) => self.give_up_replacing(why),
            (Replacing(replacing), Event::Examined(finding)) => {
                let step = replacing.on_examined(finding, self.acceptor_stop.as_ref());
                self.replace_disk(step)
            }
            (Replacing(replacing), Event::Confirmed(disk)) => {
                let step = replacing.on_confirmed(now, disk, self.acceptor_stop.as_ref(), deployment);
                self.replace_disk(step)
            }
            (Replacing(_), Event::SetAside) => {
                self.acceptor_stop = None;
                tasks([Task::Examine])
            }

            (Listening, Event::Timer) => tasks([Task::Settle(ACCEPTOR_WAIT)]),
            (Listening, Event::Settled(_)) => self.serve(),
            (Serving, Event::Listed(known, disk)) => self.on_listed(known, disk),
            (Serving | Explaining(_), Event::Settled(known)) => self.on_settled(known),

            (Forming(_) | Replacing(_) | Serving, Event::Replaced(address)) => {
                self.stop(Reason::Replaced(address))
            }
            (Replacing(_) | Serving, Event::NoQuorum) => self.force(),
            (Listening | Serving, Event::Forgotten) => self.stop(Reason::Outdated(self.own())),
            (Forming(_) | Listening | Replacing(_) | Serving, Event::Twin(twin)) => {
                self.stop(Reason::twin(&twin, self.roles.home.as_ref().map(|home| home.record.own())))
            }
            (
                Forming(_) | Lingering | Loading | Listening | Replacing(_) | Serving,
                Event::RoleStopped(stop),
            ) => self.on_role_stopped(stop),
            _ => Vec::new(),
        }
    }

    /// Chooses how to start, according to the contents of the data directory.
    fn on_found(&mut self, found: Found) -> Vec<Action> {
        let origin = match decide(found, self.intent()) {
            Decision::Tidy(chore) => return tasks([Task::Observe(Some(chore))]),
            Decision::Refuse(refusal) => return self.refuse(refusal),
            Decision::Join => return self.enter(State::Joining(None), Task::AskSeeds(None)),
            Decision::Resume(home) if self.intent().is_elsewhere(&home) => {
                return self.enter(State::Checking(home.clone()), Task::AskSeeds(Some(home)));
            }
            Decision::Resume(home) => Origin::Home(home),
            Decision::Form => Origin::Flags,
            Decision::Load(restored, begun) => Origin::Load(Source::Snapshot(restored), begun),
            Decision::Force(home, begun) => Origin::Load(Source::OwnState(home), begun),
        };

        if let (Origin::Load(..), Some(intent)) = (&origin, &mut self.intent) {
            intent.lacks_quorum = false;
        }
        self.enter(State::Starting, Task::Start(Some(origin)))
    }

    fn refuse(&mut self, refusal: Refusal) -> Vec<Action> {
        self.stop(match refusal {
            Refusal::Unusable(why) => Reason::Unusable(why),
            Refusal::Removed => Reason::RemovedEarlier,
            Refusal::Outdated(home) => Reason::Outdated(home.record.own().clone()),
            Refusal::OtherOwner(home, own) => {
                Reason::LostVote(Loss::OtherOwner(home), *own, Others::NotAsked)
            }
        })
    }

    /// Handles the report that a member without data has received from `seed`, a member in
    /// `--initial-cluster`.
    ///
    /// The member may join only if the list has it as a member that doesn't vote yet. If the list
    /// has it as a voter, its earlier votes are lost, and it must not count towards a quorum (rule
    /// S12). It then exits, unless `heal_after` lets it replace its disk.
    fn on_seed_of_joiner(&mut self, now: Duration, seed: String, report: Report) -> Vec<Action> {
        let wanted = self.intent().entry();
        let listed = report.known.list.at(&wanted.peer_urls).max_by_key(|member| member.is_admitted).cloned();
        if let Some(own) = listed.as_ref().filter(|own| self.intent().may_rejoin_as(own, &report)) {
            if let Some(why) = self.wait_for_volume(now, &report) {
                return vec![Action::Wait(why)];
            }
            let origin = Origin::Announced { seed, number: own.number, known: report.known };
            return tasks([Task::Start(Some(origin))]);
        }

        let State::Joining(listed_since) = &mut self.state else { unreachable!("the caller has matched it") };
        match listed {
            Some(own)
                if own.is_admitted
                    && (report.has_quorum || now > *listed_since.get_or_insert(now) + QUORUM_WAIT) =>
            {
                self.stop_without_vote(Loss::Empty, own, &report, Others::of(&report))
            }
            // Without a quorum, the list may come from members that missed later changes, so wait.
            _ if !report.has_quorum => vec![Action::Wait(Wait::SeedsWithoutQuorum)],
            Some(own) => tasks([Task::Start(Some(Origin::Announced {
                seed,
                number: own.number,
                known: report.known,
            }))]),
            None => self.stop(Reason::NotAnnounced(wanted)),
        }
    }

    /// Makes a voter without data wait, in case its volume is still to be mounted. Returns `None`
    /// when it may replace its disk: a quorum has confirmed the report, and `heal_after` has
    /// passed. Until then, returns the reason to wait.
    fn wait_for_volume(&mut self, now: Duration, report: &Report) -> Option<Wait> {
        let intent = self.intent.as_mut().expect("only a member in etcd mode rejoins");
        let delay = if intent.has_waited { Duration::ZERO } else { intent.heal_after.unwrap_or_default() };

        let wait = self.rejoin.wait(now, delay, report);
        intent.has_waited |= wait.is_none();
        wait
    }

    /// Exits because the directory lacks the votes of the member `own`. If `heal_after` is set but
    /// can't help, logs the reason.
    fn stop_without_vote(&mut self, loss: Loss, own: Entry, report: &Report, others: Others) -> Vec<Action> {
        if self.intent().heal_after.is_some()
            && let Some(why) = self.intent().obstacle_to_rejoining(&own, report)
        {
            warn_of_no_replacement(why);
        }
        self.stop(Reason::LostVote(loss, own, others))
    }

    /// Starts the server again within this process, as a service manager would after an exit.
    fn reopen(&mut self) -> Vec<Action> {
        info!("reloading the data directory, because it has changed");
        self.rejoin.reset_delay();
        if let Some(intent) = &mut self.intent {
            intent.has_waited = false;
        }
        self.end(End::Reopen)
    }

    /// Handles a home that was created for a different peer URL than the one in the flags. Either
    /// the member has moved, or it was given another member's home. It exits if a quorum lists
    /// another member at the flags' URL, and otherwise assumes that it has moved.
    fn check_owner(&mut self, report: Option<Report>) -> Vec<Action> {
        let State::Checking(home) = std::mem::replace(&mut self.state, State::Starting) else {
            unreachable!("the caller has matched it")
        };

        let list = report.filter(|report| report.has_quorum).unwrap_or_default().known.list;
        let expected =
            list.at(&self.intent().entry().peer_urls).find(|it| it.id != home.record.own().id).cloned();
        match expected {
            Some(own) => self.stop(Reason::LostVote(Loss::OtherOwner(home), own, Others::Serve)),
            None => tasks([Task::Start(Some(Origin::Home(home)))]),
        }
    }

    fn on_started(&mut self, now: Duration, roles: Started) -> Vec<Action> {
        self.roles = roles;
        self.acceptor_stop = None;
        let Started { ref home, needs_formation, is_load, listening_time, .. } = self.roles;
        let is_sole_voter = home.as_ref().is_some_and(|home| home.record.is_sole_voter());

        let mut actions = match home {
            // A server with a cluster file serves at once. Its roles and its gateway wait by
            // themselves until a cluster exists.
            None => tasks([Task::Serve, Task::AwaitTwin]),
            Some(_) if is_load => tasks([Task::TendPeers, Task::CallRoll]),
            Some(_) => tasks([Task::TendPeers, Task::AwaitForgotten, Task::AwaitTwin]),
        };

        let may_lack_quorum = |home: &Home| !is_load && (!is_sole_voter || home.has_unsaved_members);
        if home.as_ref().is_some_and(|home| may_lack_quorum(home) && self.intent().defers_force(home)) {
            actions.push(Action::Do(Task::AwaitQuorum));
        }

        if needs_formation {
            // A restore or `--force-new-cluster` is meant to replace the existing cluster, so it
            // doesn't listen for claims from that cluster.
            let listening_time = if is_load { None } else { listening_time };
            let listens_until = now + listening_time.unwrap_or_default();
            actions.extend(listening_time.map(|_| Action::Do(Task::AwaitClaim)));
            actions.extend(
                self.enter(State::Forming(Forming { listens_until, ..Forming::default() }), Task::Survey),
            );
        } else if is_sole_voter && let Some(time) = listening_time {
            // The home may be an old copy, from before the cluster grew. This member would then act
            // as a quorum by itself, and no other process could detect that it has lost votes. But
            // the newer members would keep connecting to it, so listen for them before serving.
            actions.extend(self.enter(State::Listening, Task::Sleep(time)));
        } else {
            actions.extend(self.replace_or_serve());
        }

        // Add this task last, so that the other tasks start their roles before it runs. Otherwise,
        // an acceptor that has already stopped could be the only role started so far. It would be
        // reported as the last running role, which would stop the whole server.
        actions.push(Action::Do(Task::AwaitRoleStop));
        actions
    }

    fn on_surveyed(&mut self, now: Duration, founding: Founding) -> Vec<Action> {
        match founding {
            // The acceptor has stopped because of its existing data. It isn't empty, so it can't
            // take part in a formation, and its disk may need to be replaced instead.
            _ if self.acceptor_stop.is_some() && self.roles.heal_after.is_some() => self.replace_or_serve(),
            Founding::Untouched | Founding::Prepared if self.remembers_cluster() => self.refuse_formation(),
            Founding::Untouched => self.form_unless_claimed(now),
            Founding::Prepared => tasks([Task::Form]),
            Founding::Begun => {
                self.rejoin.note_own_formation();
                tasks([Task::Form])
            }
            Founding::Done if self.roles.is_load => self.enter(State::Loading, Task::Load),
            Founding::Done => self.replace_or_serve(),
            Founding::Without(_) if self.roles.is_load => self.stop(Reason::LoadOvertaken),
            Founding::Without(report) => self.on_left_out(now, &report),
        }
    }

    /// Handles an initial member that finds the other members running a cluster without its disk.
    fn on_left_out(&mut self, now: Duration, report: &Report) -> Vec<Action> {
        let own = match report.known.list.at(&self.own().peer_urls).next().cloned() {
            Some(own) if own.is_admitted => own,
            Some(_) => return self.stop(Reason::AnnouncedFounder),
            None => return self.stop(Reason::UnlistedFounder),
        };
        if !self.intent().may_rejoin_as(&own, report) {
            return self.stop_without_vote(Loss::LeftOut, own, report, Others::of(report));
        }

        let home = self.roles.home.as_ref().expect("only a member in etcd mode is left out");
        self.rejoin.note_members(report, &home.record.known.list);

        // The member stays in `Forming` while it waits, with its empty acceptor running. If an
        // operator wipes all other members too, they need its answer to form a new cluster.
        match self.wait_for_volume(now, report) {
            Some(why) => vec![Action::Do(Task::NoteLeftOut), Action::Wait(why)],
            None => {
                self.rejoin.reset_delay();
                self.end(End::Retry)
            }
        }
    }

    /// Waits instead of forming a cluster. No initial member reports one, but this member remembers
    /// that its cluster exists.
    fn refuse_formation(&mut self) -> Vec<Action> {
        let State::Forming(forming) = &mut self.state else { unreachable!("the caller has matched it") };

        // If `--initial-cluster` lists only this member, there is no other member to ask about that
        // cluster. Waiting can't help then, so exit.
        let is_sole_voter = self.roles.home.as_ref().is_some_and(|home| home.record.is_sole_voter());
        match forming.claim.take() {
            Some(claim) if is_sole_voter => {
                warn_of_no_replacement("--initial-cluster lists no other member");
                self.stop(Reason::LostVote(Loss::Claimed(claim), self.own(), Others::NotAsked))
            }
            _ if self.rejoin.has_other_members() => vec![Action::Wait(Wait::OtherMembers)],
            _ => tasks([Task::Count]),
        }
    }

    /// Takes the first step of a formation once the listening time has passed, unless a running
    /// cluster claims this server as its member.
    fn form_unless_claimed(&mut self, now: Duration) -> Vec<Action> {
        let State::Forming(forming) = &mut self.state else { unreachable!("the caller has matched it") };
        let Some(claim) = forming.claim.take() else {
            let left = forming.listens_until.saturating_sub(now);
            return tasks([if left.is_zero() { Task::Form } else { Task::Sleep(left) }]);
        };

        // The server was claimed, so it doesn't form a cluster. What it does instead depends on its
        // configuration:
        // - A server with a cluster file keeps waiting, because its acceptor must run to be
        //   replaced.
        // - In etcd mode, a member exits at once if it is the only initial member.
        // - Otherwise, it waits for the other initial members to report the running cluster. It
        //   exits after `QUORUM_WAIT`, unless `heal_after` is set.
        let may_replace = self.intent.as_ref().is_some_and(|intent| intent.heal_after.is_some());
        let has_waited = !may_replace && now > *forming.claimed_since.get_or_insert(now) + QUORUM_WAIT;
        if self.roles.home.as_ref().is_some_and(|home| has_waited || home.record.is_sole_voter()) {
            return self.stop(Reason::LostVote(Loss::Claimed(claim), self.own(), Others::NotAsked));
        }
        vec![Action::Wait(Wait::Claimed(claim.to_string(), self.deployment()))]
    }

    fn replace_or_serve(&mut self) -> Vec<Action> {
        let Some(delay) = self.roles.heal_after else { return self.serve() };
        let has_waited = self.intent.as_ref().is_some_and(|intent| intent.has_waited);
        let delay = if has_waited { Duration::ZERO } else { delay };
        self.enter(State::Replacing(Replacing::new(delay)), Task::Examine)
    }

    fn replace_disk(&mut self, step: Step) -> Vec<Action> {
        match step {
            Step::Confirm => tasks([Task::Confirm]),
            Step::SetAside(label, lost) => tasks([Task::SetAside(label, lost)]),
            Step::Replace => tasks([Task::Replace]),
            Step::Wait(why) => vec![Action::Wait(why)],
            Step::Serve => self.serve(),
            Step::Reopen => self.reopen(),
            Step::GiveUp(why) => self.give_up_replacing(why),
        }
    }

    /// Continues as a server without `heal_after` would.
    fn give_up_replacing(&mut self, why: String) -> Vec<Action> {
        warn_of_no_replacement(&why);
        self.state = State::Serving;

        match (self.acceptor_stop.take(), &self.intent) {
            (Some(stop), Some(_)) => self.explain(Loss::Halted(stop.halt.fact)),
            (None, Some(_)) => self.explain(Loss::Empty),
            (Some(stop), None) => self.on_role_stopped(stop),
            (None, None) => Vec::new(),
        }
    }

    fn serve(&mut self) -> Vec<Action> {
        self.rejoin = Rejoin::default();
        self.state = State::Serving;
        if self.intent.is_some() { tasks([Task::Serve, Task::Look(None)]) } else { Vec::new() }
    }

    /// Handles a new reading of the member list. `disk` is the state of this member's acceptor.
    fn on_listed(&mut self, known: Known, disk: Option<Formation>) -> Vec<Action> {
        let record = &mut self.roles.home.as_mut().expect("only a member has a list").record;
        // This member was removed, but must not exit yet. Its acceptor may be needed until a quorum
        // of the remaining members has recorded the removal (rule M10), so wait for that.
        if known.list.by_number(record.number).is_none() {
            return tasks([Task::Settle(Duration::MAX)]);
        }

        let look = Task::Look(Some(known.roster));
        record.known = known;
        if !record.own().is_admitted {
            return tasks([look]);
        }

        // The acceptor has stopped because its disk isn't in the roster. Either this member is
        // being removed, or the roster has a newer disk for it. Wait for a list that a quorum has
        // confirmed, which shows which is the case.
        if self.acceptor_stop.is_some() && record.known.is_replicated {
            return tasks([Task::Settle(Duration::MAX)]);
        }

        // A voter must exit if its acceptor is empty, or belongs to another cluster. The exception
        // is an older cluster that doesn't replicate its member list. There, an empty acceptor must
        // keep running, so that an operator can replace its disk.
        match disk.map(|disk| disk.cluster()) {
            Some(cluster) if record.known.is_replicated && cluster != record.known.cluster => {
                self.explain(cluster.map_or(Loss::Empty, Loss::OtherCluster))
            }
            Some(_) | None => tasks([Task::Propose, look]),
        }
    }

    fn on_role_stopped(&mut self, stop: RoleStop) -> Vec<Action> {
        // The empty acceptor may notice a mount before the next round does. An exit would erase the
        // member's memory of its cluster.
        let is_waiting = matches!(self.state, State::Forming(_)) && self.rejoin.forbids_formation();
        if is_waiting && stop.halt.cause == HaltCause::DirectoryLost {
            return self.reopen();
        }

        let is_acceptor = matches!(stop.node, NodeId::Acceptor(_));
        if is_acceptor
            && self.roles.heal_after.is_some()
            && matches!(self.state, State::Forming(_) | State::Replacing(_))
        {
            if matches!(stop.halt.cause, HaltCause::Damaged | HaltCause::Removed) {
                self.acceptor_stop = Some(stop);
                return tasks([Task::AwaitRoleStop]);
            }

            // Any other cause, such as a rolled-back disk or another cluster's directory, needs an
            // operator.
            warn_of_no_replacement(
                "the acceptor has stopped, but its directory is neither empty nor corrupt",
            );
            self.state = State::Serving;
        }

        if is_acceptor && stop.halt.cause == HaltCause::Removed {
            self.acceptor_stop = Some(stop.clone());
        }

        let RoleStop { halt, is_last, .. } = stop;
        let is_displaced = halt.cause == HaltCause::Displaced;
        // Two kinds of cause always stop the whole server:
        // - a cause outside the role's own data, such as a failed write or sync (rule S3);
        // - another cluster has replaced ("displaced") this one, and the role that has noticed is
        //   the acceptor or the last running role.
        if !halt.cause.is_of_data() || is_displaced && (is_acceptor || is_last) {
            return self.stop(Reason::Role(halt));
        }

        // A proposer or learner has found the cluster that replaces this one. Make the acceptor ask
        // its peers, so that it stops too. It doesn't normally open connections, so it might
        // otherwise never find that cluster.
        if is_displaced {
            return tasks([Task::LookAround, Task::AwaitRoleStop]);
        }

        // The acceptor was removed, perhaps because another host replaces this one. The new host's
        // proposer and learner would reuse the IDs of this server's. Those IDs would stay in the
        // roster, so this server's two roles would never see a removal. The server therefore
        // watches for its replacement, and then stops by itself.
        if self.intent.is_none() && is_acceptor && halt.cause == HaltCause::Removed && !is_last {
            return tasks([Task::AwaitReplacement, Task::AwaitRoleStop]);
        }

        // As in etcd, a member that can't vote exits. If it stayed up, its gateway would still
        // answer reads, and some cluster managers would conclude that the member is healthy.
        let is_vital = self.intent.is_some() && is_acceptor && halt.cause != HaltCause::Removed;
        if !is_vital && !is_last {
            tasks([Task::AwaitRoleStop])
        } else if self.intent.is_none() || self.roles.is_load {
            self.stop(Reason::Role(halt))
        } else {
            self.explain(Loss::Halted(halt.fact))
        }
    }

    /// Prepares to exit because this member can't vote. First checks whether the other members have
    /// a quorum, because the advice in the error depends on that. If they have none, this directory
    /// may be the best remaining copy, and the operator must keep it.
    fn explain(&mut self, loss: Loss) -> Vec<Action> {
        self.state = State::Explaining(loss);
        vec![Action::Cancel, Action::Do(Task::Settle(ACCEPTOR_TIMEOUT))]
    }

    /// Handles the member list that a quorum has confirmed. `settled` is `None` after a timeout.
    fn on_settled(&mut self, settled: Option<Known>) -> Vec<Action> {
        let home = self.roles.home.as_ref().expect("only a member has a list");
        let others = match settled {
            // Check for a removal first. A removed member's roles may stop before the member has
            // seen the new list, and that must not be reported as a lost vote.
            Some(known) if known.list.by_number(home.record.number).is_none() => {
                return self.stop(Reason::Removed);
            }
            Some(known) if known.is_replicated => Others::Serve,
            Some(_) => Others::ServeWithoutList,
            None if home.is_formed() => Others::HaveNoQuorum,
            None => Others::NotAsked,
        };

        let loss = match (std::mem::replace(&mut self.state, State::Serving), self.acceptor_stop.take()) {
            (State::Explaining(loss), _) => loss,
            (_, Some(stop)) => Loss::Halted(stop.halt.fact),
            (_, None) => return tasks([Task::Look(None)]),
        };

        // This member can't vote, and no others serve without it.
        let is_alone = home.record.known.list.members.len() == 1 || matches!(others, Others::HaveNoQuorum);
        if is_alone && self.intent().defers_force(home) {
            return self.force();
        }

        let known = home.record.known.clone();
        let report = Report { known, ..Report::default() };
        self.stop_without_vote(loss, self.own(), &report, others)
    }

    /// Starts again, and applies a deferred `--force-new-cluster`.
    fn force(&mut self) -> Vec<Action> {
        self.intent.as_mut().expect("only a member with etcd's flags is forced").lacks_quorum = true;
        self.end(End::Retry)
    }

    fn intent(&self) -> &Intent {
        self.intent.as_ref().expect("only a member with etcd's flags gets into this state")
    }

    fn own(&self) -> Entry {
        self.roles.home.as_ref().expect("only a member's tasks yield this event").record.own().clone()
    }

    fn enter(&mut self, state: State, task: Task) -> Vec<Action> {
        self.state = state;
        tasks([task])
    }

    fn stop(&mut self, reason: Reason) -> Vec<Action> {
        self.end(End::Stop(reason.into()))
    }

    fn end(&mut self, end: End) -> Vec<Action> {
        self.state = State::Ended;
        vec![Action::End(end)]
    }
}

#[cfg(test)]
mod tests;
