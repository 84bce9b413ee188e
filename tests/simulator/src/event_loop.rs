//! One event-loop step: a process handles everything that has arrived, and then what is still due.
//! A server is the [`Process`] that ships; this is the host's loop around it.
//!
//! How much has arrived depends on what kept the process busy: its disk, a pause, or other
//! processes on its host.

use std::cell::Cell;
use std::time::Duration;

use synod_acceptor::{Acceptor, VoteLogError};
use synod_process::{Batch, HostEvent as Arrived, Process, StepOutput};
use synod_proposer::Proposer;
use synod_protocol::NodeId;
use synod_protocol::advice::Deployment;
use synod_protocol::role::{Effects, Event as RoleEvent, Never, NothingToPersist, Role};

use crate::coverage::{Happening, Slowness};
use crate::node::{Driven, Input, Recorder, Running, Timer, Votes};
use crate::plan::Us;
use crate::story::Tracer;
use crate::violation::{Check, Violation};
use crate::world::{Event, World};

/// Events from which a batch counts as large.
const LARGE: usize = 100;
/// As in the daemon: a slow sync is this many times as long as the pause after it.
const SYNC_PER_PAUSE: u64 = 16;
/// How often such a pause looks for what is due in the network.
const PAUSE_TICK_US: Us = 10_000;

/// Whether the process still runs.
pub(crate) type GoesOn = Result<bool, Violation>;

impl<T: Tracer> World<T> {
    /// Puts an event into a process's inbox.
    pub(crate) fn put_in(&mut self, index: usize, input: Input) {
        if self.nodes[index].is_up() {
            self.nodes[index].inbox.push(input);
            self.wake_when_ready(index);
        }
    }

    /// Schedules a process's next event-loop step as early as possible.
    pub(crate) fn wake_when_ready(&mut self, index: usize) {
        let node = &self.nodes[index];
        if node.wake_at.is_some() {
            return;
        }
        let at = self.now.max(node.busy_until).max(node.paused_until);
        let at = self.next_turn(index, at) + self.random.nodes.between(0, self.plan.hosts.load_us);
        self.nodes[index].wake_at = Some(at);
        self.after(at - self.now, Event::Wake { index });
    }

    pub(crate) fn on_wake(&mut self, index: usize) -> Check {
        let node = &mut self.nodes[index];
        if node.wake_at != Some(self.now) {
            return Ok(());
        }
        node.wake_at = None;
        if self.now < node.busy_until.max(node.paused_until) {
            self.wake_when_ready(index);
            return Ok(());
        }
        let Some(mut running) = node.process.take() else { return Ok(()) };
        let mut inputs = std::mem::take(&mut node.inbox);
        self.coverage.add(Happening::LargeBatch, u64::from(inputs.len() >= LARGE));
        let goes_on = match &mut running {
            Running::Acceptor(process, votes) => self.step_acceptor(index, process, votes, &mut inputs)?,
            Running::Proposer(process) => {
                process.role.on_event(RoleEvent::Clock(&|| self.now), &mut Effects::default());
                self.step_in_parts(index, process, &mut inputs, Self::inspect_proposer, Self::preview_timers)?
            }
            Running::Learner(process) => self.step_learner(index, process, &mut inputs)?,
            Running::Client(client) => {
                self.step_client(index, client, &mut inputs)?;
                // The events just handled may have put off a timer that was due.
                inputs.extend(self.nodes[index].due(self.now));
                self.step_client(index, client, &mut inputs).map(|()| true)?
            }
        };
        if goes_on {
            (self.nodes[index].process, self.nodes[index].inbox) = (Some(running), inputs);
            self.end_if_handed_over(index);
        }
        Ok(())
    }

    /// What a server's clock shows once its disk is done.
    pub(crate) fn clock(&self, index: usize) -> Duration {
        let node = &self.nodes[index];
        Duration::from_micros(node.clock.local(self.now.max(node.busy_until)))
    }

    fn take_in<R: Driven>(
        &mut self,
        index: usize,
        process: &mut Process<R>,
        input: Input,
        batch: &mut Batch<R>,
    ) -> Check {
        let id = self.nodes[index].id;
        self.story.input(self.now, id, &input);
        let event = match input {
            Input::Message { from, message, on } => {
                if on.is_none_or(|connection| process.network.peer_of(connection) == Some(from)) {
                    self.ledger.on_heard(id, from, &message);
                    self.steps.on_heard(id, from, &message, &self.ledger);
                    // All processes here are our own: a misdirected message is a violation.
                    process.role.on_message(from, R::unwrap(message), batch)?;
                }
                return Ok(());
            }
            Input::Control { on, control, .. } => {
                process.handle_control(self.clock(index), on, *control, batch);
                return Ok(());
            }
            Input::Progress { connection, .. } => {
                process.handle_progress(self.clock(index), connection, batch);
                return Ok(());
            }
            Input::Order(request) => return crate::handover::obey(process, request.map(|it| *it), batch),
            Input::Start => Arrived::Start,
            Input::Called { connection, greeting } => {
                Arrived::Called { connection, from: ([127, 0, 0, 1], 1).into(), greeting }
            }
            Input::Replied { connection, greeting, .. } => Arrived::Replied { connection, greeting },
            Input::Answered { connection, .. } => Arrived::Answered { connection },
            Input::Ended { connection, .. } => Arrived::Ended { connection, why: String::new() },
            Input::Timer(_) | Input::Up { .. } | Input::Members(_) => unreachable!("only for clients"),
        };
        process.handle_event(self.clock(index), event, batch);
        Ok(())
    }

    fn step_acceptor(
        &mut self,
        index: usize,
        process: &mut Process<Acceptor>,
        votes: &mut Votes,
        inputs: &mut Vec<Input>,
    ) -> GoesOn {
        let NodeId::Acceptor(id) = self.nodes[index].id else { return Ok(true) };

        if self.plan.corrupts_journals()
            && !self.corrupt_and_scrub(index, &mut process.role, votes, inputs)?
        {
            return Ok(false);
        }

        // After a slow sync, everybody but the proposers is served for a moment.
        let pause_us = self.nodes[index].defers_until.saturating_sub(self.now);
        let must_wait = |input: &mut Input| {
            pause_us > 0 && matches!(input, Input::Message { from: NodeId::Proposer(_), .. })
        };
        let deferred = Vec::from_iter(inputs.extract_if(.., must_wait));

        let messages = inputs.iter().filter(|input| matches!(input, Input::Message { .. })).count();
        let mut batch = Effects::default();
        inputs.drain(..).try_for_each(|input| self.take_in(index, process, input, &mut batch))?;
        process.role.end_of_batch(&mut batch);
        let release = |process: &mut Process<_>, disk: &mut Recorder, clock: &dyn Fn() -> Duration| {
            process.release(batch, disk, clock).map(Some)
        };
        let Some(has_written) = self.persist(index, process, votes, release)? else { return Ok(false) };
        self.coverage.add(Happening::GroupSync, u64::from(has_written && messages > 1));

        if pause_us > 0 {
            if messages > 0 && !deferred.is_empty() {
                self.coverage.note(Slowness::ProposersWaited);
            }
            *inputs = deferred;
            process.wake_network(self.clock(index));
            self.set_timer(index, Timer::Alarm, pause_us.min(PAUSE_TICK_US));
            return self.carry_out(index, process, None);
        }

        // A timer may cast votes that had to wait for space.
        let (now, silent) = self.before_wake(index, process);
        let woken =
            self.persist(index, process, votes, |process, disk, clock| process.wake(now, disk, clock))?;
        self.coverage.add(Happening::GivenUp, process.network.complaints.silent - silent);
        let Some(has_written) = woken.map(|it| it || has_written) else { return Ok(false) };
        if let Err(error) = process.maintain(self.clock(index), votes) {
            return self.end_by_disk(index, &error.to_string()).map(|()| false);
        }
        self.plan_pause(index, process);
        if has_written {
            self.audit(index, id)?;
        }
        self.set_alarm(index, process);
        Ok(true)
    }

    /// If an acceptor's step has waited for a slow disk, a pause follows it.
    fn plan_pause(&mut self, index: usize, process: &Process<Acceptor>) {
        let node = &mut self.nodes[index];
        // A quick disk's maintenance is added to its next batch.
        if node.slow_sync_us.is_some() {
            node.busy_until += node.disk_time(self.plan.disks.sync_us);
        }

        let sync_us = node.clock.really(process.network.slow_sync().as_micros() as Us);
        if node.busy_until >= self.now + sync_us / 2 {
            node.defers_until = node.busy_until + sync_us / SYNC_PER_PAUSE;
        }
    }

    /// Lets an acceptor `release` a batch, shows its records to the ledger, and carries out its
    /// output. Returns whether there were records, or nothing if the process has ended.
    fn persist(
        &mut self,
        index: usize,
        process: &mut Process<Acceptor>,
        votes: &mut Votes,
        release: impl FnOnce(
            &mut Process<Acceptor>,
            &mut Recorder,
            &dyn Fn() -> Duration,
        ) -> Result<Option<StepOutput>, VoteLogError>,
    ) -> Result<Option<bool>, Violation> {
        let node = &self.nodes[index];
        let NodeId::Acceptor(id) = node.id else { unreachable!("only acceptors have records") };
        let (busy_until, sync_us) = (Cell::new(self.now.max(node.busy_until)), self.plan.disks.sync_us);
        let mut recorder = Recorder::new(votes, node, sync_us, &busy_until);
        let done =
            release(process, &mut recorder, &|| Duration::from_micros(node.clock.local(busy_until.get())));
        let Recorder { records, error, has_failed_to_read, .. } = recorder;
        self.nodes[index].busy_until = busy_until.get() + self.disk_time(index);
        self.nodes[index].fails_to_read &= !has_failed_to_read;
        self.coverage.add(Happening::ReadFailed, u64::from(has_failed_to_read));
        if error.is_none() && !records.is_empty() {
            self.story.persisted(self.now, id.into(), &records);
            self.steps.on_persisted(id, &records, &self.ledger, process.role.durable())?;
            self.ledger.on_persisted(id, &records, &mut self.coverage)?;
            self.coverage.add(Happening::LeaseExpired, self.ledger.check_expired(self.now)?);
        } else if error.is_some() {
            self.ledger.on_failed_batch(id, records.clone());
        }
        let error = error.or_else(|| done.as_ref().err().map(ToString::to_string));
        if let Ok(done) = done
            && !self.carry_out(index, process, done)?
        {
            return Ok(None);
        }
        match error {
            Some(error) => self.end_by_disk(index, &error).map(|()| None),
            None => Ok(Some(!records.is_empty())),
        }
    }

    /// A role without records releases what it sends after each event. So the ledger sees messages
    /// and events in the order in which they happen. `inspect` checks the role before each release,
    /// and `preview` before its timers fire, which share one release.
    pub(crate) fn step_in_parts<R: Driven<Record = Never>>(
        &mut self,
        index: usize,
        process: &mut Process<R>,
        inputs: &mut Vec<Input>,
        inspect: impl Fn(&mut Self, usize, &mut R) -> Check,
        preview: impl Fn(&mut Self, usize, &Process<R>) -> Check,
    ) -> GoesOn {
        let (now, disk) = (self.clock(index), &mut NothingToPersist);
        let end = (!inputs.is_empty()).then_some(None);
        for input in inputs.drain(..).map(Some).chain(end) {
            let mut batch = Effects::default();
            match input {
                Some(input) => self.take_in(index, process, input, &mut batch)?,
                None => process.role.end_of_batch(&mut batch),
            }
            inspect(self, index, &mut process.role)?;
            let Ok(done) = process.release(batch, disk, || now);
            if !self.carry_out(index, process, Some(done))? {
                return Ok(false);
            }
        }
        let (woken_at, silent) = self.before_wake(index, process);
        preview(self, index, process)?;
        let Ok(done) = process.wake(woken_at, disk, || woken_at);
        self.coverage.add(Happening::GivenUp, process.network.complaints.silent - silent);
        if done.is_some() {
            inspect(self, index, &mut process.role)?;
        }
        let Ok(()) = process.maintain(now, disk);
        self.set_alarm(index, process);
        self.carry_out(index, process, done)
    }

    fn inspect_proposer(&mut self, _index: usize, role: &mut Proposer) -> Check {
        let Some((ballot, rosters)) = role.leadership() else { return Ok(()) };
        self.steps.on_leads(ballot, rosters)?;
        self.ledger.on_leads(ballot, rosters, &mut self.coverage)
    }

    /// One timer may take a leader out of the joint step, and the next one back in. The slots that
    /// the old roster chooses in between need no votes of the next. So a copy of the leader takes
    /// the timers that are due one by one, and is inspected when it has left that step.
    fn preview_timers(&mut self, index: usize, process: &Process<Proposer>) -> Check {
        let is_joint = |role: &Proposer| role.leadership().is_some_and(|(_, rosters)| rosters.next.is_some());
        if !is_joint(&process.role) {
            return Ok(());
        }
        let now = self.clock(index);
        let mut due = Vec::from_iter(process.timers.all().filter(|(at, _)| *at <= now));
        if due.len() < 2 {
            return Ok(());
        }
        due.sort_unstable();
        let mut copy = process.role.clone();
        for (_, timer) in due {
            copy.on_timer(timer, &mut Effects::default());
            if !is_joint(&copy) {
                return self.inspect_proposer(index, &mut copy);
            }
        }
        Ok(())
    }

    /// Records the timers that are due. Returns the server's time, and its count of silent peers.
    fn before_wake<R: Role>(&mut self, index: usize, process: &Process<R>) -> (Duration, u64) {
        let now = self.clock(index);
        let due = process.timers.all().filter(|(at, _)| *at <= now).map(|(_, timer)| timer);
        self.story.timers(self.now, self.nodes[index].id, due);
        (now, process.network.complaints.silent)
    }

    /// Like the daemon, keeps an alarm that rings early enough, and no sooner than in a moment.
    fn set_alarm<R: Role>(&mut self, index: usize, process: &Process<R>) {
        let node = &mut self.nodes[index];
        let local_us =
            (process.wake_at().as_nanos() as u64).div_ceil(1_000).saturating_sub(node.clock.local(self.now));
        let us = if local_us == 0 { 1_000 } else { node.clock.really(local_us) };
        if node.timers.get(&Timer::Alarm).is_none_or(|(_, at)| *at <= self.now || self.now + us < *at) {
            self.set_timer(index, Timer::Alarm, us);
        }
    }

    /// Carries out a server's output: host commands, messages, or the end of the process.
    fn carry_out<R: Role>(
        &mut self,
        index: usize,
        process: &mut Process<R>,
        done: Option<StepOutput>,
    ) -> GoesOn {
        let node = &mut self.nodes[index];
        let (id, at) = (node.id, self.now.max(node.busy_until));
        node.longest_trip_ms = node.longest_trip_ms.max(process.network.round_trips().quorum_ms);
        node.longest_disk_delay_ms =
            node.longest_disk_delay_ms.max(process.network.disk_delay().as_millis() as u64);
        for order in Vec::from_iter(process.commands()) {
            if let synod_process::HostCommand::Open { node, .. } = order
                && !matches!(node, NodeId::Client(_))
            {
                process.allow_quiescence(node, self.plan.allows_quiescence());
            }
            self.obey(index, order, at)?;
        }
        for (to, control) in process.controls().unwrap_or_default() {
            self.send_control(id, to, control);
        }
        let Some(StepOutput { messages, halt, .. }) = done else { return Ok(true) };
        if let Some(halt) = halt {
            return self.on_halt(index, &halt.worded(Deployment::Daemons)).map(|()| false);
        }
        messages
            .iter()
            .filter(|(to, _)| process.network.has_transfer(*to))
            .for_each(|(to, message)| self.steps.on_transfer(*to, message));
        messages.into_iter().try_for_each(|(to, message)| self.send(id, to, message, at)).map(|()| true)
    }
}
