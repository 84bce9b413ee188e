//! The program among Synod's roles: two proposers, and three to five acceptors.
//!
//! The network keeps every message for ever. A message that no step names is lost; one that two
//! steps name is doubled. Steps name messages so that other steps can be taken away.

use std::collections::BTreeSet;

use super::checker::{Crash, Exchange, RuleChecker};
use super::habits::Habits;
use super::program::Program;
use super::rule::{Rule, Violation};
use super::{JudgeOptions, Role, acceptor, describe, json, peers, proposer};
use crate::play::count;
use crate::trace::{Line, NOTHING, Trace, Visit};

/// Lines that one answer may have.
const MAX_LINES: usize = 5_000;
/// Of the no-ops that Synod's proposer sends at once, so many can arrive. The others are lost.
const MAX_NO_OPS: usize = 8;
/// Of the requests that the last step has sent, the board shows so many.
const MAX_DRAWN: usize = 4;
const DRINKS: [&str; 8] = ["tea", "coffee", "water", "juice", "milk", "cocoa", "soda", "broth"];

/// A prepare or accept: the proposer's attempt, and how many others it had sent in that attempt.
pub(super) type Name = (usize, usize);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Act {
    /// A proposer begins an attempt. Synod's takes its next ballot, or one above all others, and
    /// then leaves out `skip` of its own.
    Propose {
        who: u16,
        attempt: usize,
        is_above: bool,
        skip: u64,
    },
    Append(u16),
    /// A leader's log grows. Each request and its answer arrive at once.
    Stream(Stream),
    /// A question reaches an acceptor. If it `returns`, the answer reaches the proposer too.
    Ask {
        name: Name,
        acceptor: u16,
        returns: bool,
    },
    /// An acceptor's first or last answer to a question arrives late, or again.
    Answer {
        name: Name,
        acceptor: u16,
        is_last: bool,
    },
    Crash,
}

/// Many appends in one step of a schedule, so that long logs shrink as fast as short ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stream {
    pub(super) who: u16,
    /// Synod's proposer begins at this slot or above. Its requests for the slots before are lost.
    pub(super) slot: u64,
    /// The number of appends.
    pub(super) values: usize,
    /// Each accept request reaches `copies` acceptors, counting round from this one.
    pub(super) acceptor: u16,
    pub(super) copies: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) act: Act,
    /// The program crashes after so many of the lines that it prints in this step.
    pub(super) cut: Option<usize>,
    /// Whether a crash really ends its process.
    pub(super) is_real: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Schedule {
    /// The program's id.
    pub(super) id: u16,
    pub(super) acceptors: u16,
    pub(super) steps: Vec<Step>,
}

/// The result of a schedule.
pub(super) struct Outcome {
    /// The steps that could happen, up to the one that broke a rule.
    pub(super) schedule: Schedule,
    pub(super) trace: Trace,
    pub(super) broken: Option<Rule>,
    pub(super) habits: Habits,
    /// How many bytes the program has printed.
    pub(super) printed: usize,
}

pub(super) struct Request {
    pub(super) name: Name,
    from: u16,
    pub(super) line: Line,
    sent: usize,
    /// The acceptors that it has reached, each with its index in the trace's visits.
    pub(super) visits: Vec<(u16, usize)>,
}

pub(super) struct World<'a> {
    options: &'a JudgeOptions,
    program: &'a mut Program,
    checker: Box<dyn RuleChecker>,
    /// What the program has saved last.
    state: String,
    crashes: Vec<Crash>,
    acceptors: Vec<peers::Acceptor>,
    /// Each proposer's attempt, and the role if it is Synod's.
    proposers: [(usize, Option<peers::Proposer>); 2],
    pub(super) orders: usize,
    pub(super) requests: Vec<Request>,
    /// The lines of `requests`.
    posted: BTreeSet<Line>,
    /// The message with which the latest sentence ends. The next of its step calls it "that".
    last_named: Option<String>,
    pub(super) outcome: Outcome,
}

/// Plays a schedule again.
pub(super) fn replay(options: &JudgeOptions, program: &mut Program, schedule: &Schedule) -> Outcome {
    let mut world = World::new(options, program, schedule.id, schedule.acceptors);
    schedule.steps.iter().for_each(|step| world.play(*step));
    world.outcome
}

impl<'a> World<'a> {
    pub(super) fn new(
        options: &'a JudgeOptions,
        program: &'a mut Program,
        id: u16,
        acceptors: u16,
    ) -> World<'a> {
        let (checker, you): (Box<dyn RuleChecker>, _) = match options.role {
            Role::Acceptor => (Box::<acceptor::Acceptor>::default(), format!("a{id}")),
            Role::Proposer => (Box::<proposer::Proposer>::default(), format!("p{id}")),
        };
        let (schedule, trace) =
            (Schedule { id, acceptors, steps: Vec::new() }, Trace { you, acceptors, ..Trace::default() });
        let mut world = World {
            options,
            program,
            checker,
            state: String::new(),
            crashes: Vec::new(),
            acceptors: (1..=acceptors).map(|id| peers::Acceptor::new(id, acceptors)).collect(),
            proposers: [(usize::MAX, None), (usize::MAX - 1, None)],
            orders: 0,
            requests: Vec::new(),
            posted: BTreeSet::new(),
            last_named: None,
            outcome: Outcome { schedule, trace, broken: None, habits: Habits::default(), printed: 0 },
        };
        let started = world.start();
        world.note(started);
        world
    }

    fn note(&mut self, result: Result<(), Violation>) {
        if let Err((rule, mistake)) = result {
            (self.outcome.broken, self.outcome.trace.mistake) = (Some(rule), mistake);
            // The board shows what was sent last as on its way.
            let (sent, trace) = (self.step(), &mut self.outcome.trace);
            for Request { from, line, .. } in
                self.requests.iter().rev().filter(|it| it.sent == sent).take(MAX_DRAWN)
            {
                let visit = |acceptor| Visit::new(*from, acceptor, line, sent, sent + 1);
                trace.visits.extend((1..=trace.acceptors).map(visit));
            }
        }
    }

    fn step(&self) -> usize {
        self.outcome.trace.steps.len()
    }

    fn is_you(&self, role: Role, id: u16) -> bool {
        (role, id) == (self.options.role, self.outcome.schedule.id)
    }

    /// Adds a sentence to this step's words.
    fn narrate(&mut self, sentence: &str) {
        self.last_named = None;
        if let Some(words) = self.outcome.trace.steps.last_mut() {
            words.extend([if words.is_empty() { "" } else { " " }, sentence]);
        }
    }

    fn narrate_step(&mut self, (role, id): (Role, u16), from: u16, read: &Line, said: &[Line]) {
        let (own, other) = if role == Role::Acceptor { ('a', 'p') } else { ('p', 'a') };
        let (who, s) =
            if self.is_you(role, id) { ("You".to_string(), "") } else { (format!("{own}{id}"), "s") };
        let read = describe::line(read, self.options.log);
        let continues_step = self.outcome.trace.steps.last().is_some_and(|words| !words.is_empty());
        let gets = match from {
            0 => format!("want{s} to {read}"),
            _ if continues_step && self.last_named.as_ref() == Some(&read) => format!("get{s} that"),
            _ => format!("get{s} {read} from {other}{from}"),
        };
        let sends = if said.is_empty() {
            String::new()
        } else {
            format!(", and send{s} {}", describe::lines(said, self.options.log))
        };
        self.narrate(&format!("{who} {gets}{sends}."));
        self.last_named = describe::last_of(said, self.options.log);
    }

    fn question(&self, name: Name) -> Option<usize> {
        self.requests.iter().position(|question| question.name == name)
    }

    /// The visit at which an acceptor gave its first or last answer to a question.
    fn answered(&self, name: Name, acceptor: u16, is_last: bool) -> Option<usize> {
        let visits = self.requests[self.question(name)?].visits.iter();
        let mut own =
            visits.filter(|(to, at)| *to == acceptor && self.outcome.trace.visits[*at].answer.is_some());
        Some(if is_last { own.next_back()?.1 } else { own.next()?.1 })
    }

    /// Plays a step, unless it names what isn't there, or a rule is broken already.
    pub(super) fn play(&mut self, step: Step) {
        let index = match step.act {
            Act::Ask { name, acceptor, .. } => {
                self.question(name).filter(|_| acceptor <= self.outcome.schedule.acceptors)
            }
            Act::Answer { name, acceptor, is_last } => self.answered(name, acceptor, is_last),
            Act::Propose { .. } | Act::Append(_) | Act::Stream(_) | Act::Crash => Some(0),
        };
        let (Some(index), None) = (index, self.outcome.broken) else { return };
        self.outcome.schedule.steps.push(step);
        self.outcome.trace.steps.push(String::new());
        let played = match step.act {
            Act::Propose { who, attempt, is_above, skip } => self.propose(who, attempt, is_above, skip),
            Act::Append(who) => self.append(who),
            Act::Stream(stream) => self.stream(stream),
            Act::Ask { acceptor, returns, .. } => self.ask(index, acceptor, returns),
            Act::Answer { .. } => self.answer(index),
            Act::Crash => {
                self.narrate("You crash, and start again.");
                self.crash(false)
            }
        };
        self.note(played);
    }

    /// A value that nobody has ordered before.
    fn order(&mut self) -> String {
        let (round, drink) = (self.orders / DRINKS.len(), DRINKS[self.orders % DRINKS.len()]);
        self.orders += 1;
        if round == 0 { drink.into() } else { format!("{drink}{}", round + 1) }
    }

    fn propose(&mut self, who: u16, attempt: usize, is_above: bool, skip: u64) -> Result<(), Violation> {
        let value = self.order();
        let known = self.requests.iter().filter(|question| is_above || question.from == who);
        let next = known.map(|question| question.line.ballot()).max().unwrap_or(0) + 1;
        let ballot = next + u64::from(peers::owner(next) != who) + 2 * skip;
        let campaign = || peers::Proposer::campaign(ballot, self.outcome.schedule.acceptors, value.clone());
        self.proposers[usize::from(who) - 1] = (attempt, (!self.is_you(Role::Proposer, who)).then(campaign));
        self.give_proposer(who, 0, &Line::Propose(value))
    }

    fn append(&mut self, who: u16) -> Result<(), Violation> {
        let line = Line::Append(self.order());
        self.give_proposer(who, 0, &line)
    }

    /// Plays a stream, with a step of the trace for each append and each request.
    fn stream(&mut self, Stream { who, slot, values, acceptor, copies }: Stream) -> Result<(), Violation> {
        let synods = self.proposers[usize::from(who) - 1].1.as_mut();
        if let Some((first, last)) = synods.and_then(|proposer| proposer.skip_to(slot)) {
            let slots =
                if first == last { format!("slot {first}") } else { format!("slots {first} to {last}") };
            self.narrate(&format!("The accept requests of p{who} for {slots} are lost."));
        }
        for value in 0..values {
            self.outcome.trace.steps.extend((value > 0).then(String::new));
            let request = self.requests.len();
            self.append(who)?;
            if !self.requests.get(request).is_some_and(|request| matches!(request.line, Line::Accept(_))) {
                break;
            }
            for copy in 0..copies {
                self.outcome.trace.steps.push(String::new());
                self.ask(request, (acceptor - 1 + copy) % self.outcome.schedule.acceptors + 1, true)?;
            }
        }
        Ok(())
    }

    fn ask(&mut self, question: usize, acceptor: u16, returns: bool) -> Result<(), Violation> {
        let (index, arrived) = (self.outcome.trace.visits.len(), self.step());
        let Request { from, line, sent, visits, .. } = &mut self.requests[question];
        visits.push((acceptor, index));
        let (proposer, line) = (*from, line.clone());
        self.outcome.trace.visits.push(Visit::new(proposer, acceptor, &line, *sent, arrived));
        if self.is_you(Role::Acceptor, acceptor) {
            self.give_program(proposer, &line)?;
        } else {
            let answer = self.acceptors[usize::from(acceptor) - 1].receive(&line);
            self.narrate_step((Role::Acceptor, acceptor), proposer, &line, answer.as_slice());
            self.outcome.trace.visits[index].answer = answer;
        }
        if returns { self.answer(index) } else { Ok(()) }
    }

    fn answer(&mut self, visit: usize) -> Result<(), Violation> {
        let step = self.step();
        let visit = &mut self.outcome.trace.visits[visit];
        let (Some(answer), to, from) = (visit.answer.clone(), visit.proposer, visit.acceptor) else {
            return Ok(());
        };
        visit.heard.push(step);
        self.give_proposer(to, from, &answer)
    }

    fn give_proposer(&mut self, who: u16, from: u16, line: &Line) -> Result<(), Violation> {
        if self.is_you(Role::Proposer, who) {
            return self.give_program(from, line);
        }
        let mut said = Vec::new();
        if let (_, Some(proposer)) = &mut self.proposers[usize::from(who) - 1] {
            proposer.receive(from, line);
            said = proposer.asks();
        }
        said.retain(|line| self.options.log || !matches!(line, Line::Accept(vote) if vote.slot > 1));
        self.narrate_step((Role::Proposer, who), from, line, &said);
        // A long gap would crowd out the requests that matter.
        let mut no_ops = 0;
        said.retain(|line| {
            let is_no_op = matches!(line, Line::Accept(vote) if vote.value == NOTHING);
            no_ops += usize::from(is_no_op);
            !is_no_op || no_ops <= MAX_NO_OPS
        });
        self.post(who, &said);
        Ok(())
    }

    /// Gives a proposer's questions to the network.
    fn post(&mut self, from: u16, said: &[Line]) {
        let attempt = self.proposers[usize::from(from) - 1].0;
        let mut earlier = self.requests.iter().filter(|question| question.name.0 == attempt).count();
        for line in said.iter().filter(|line| matches!(line, Line::Prepare(_) | Line::Accept(_))) {
            if self.posted.insert(line.clone()) {
                let name = (attempt, earlier);
                earlier += 1;
                self.requests.push(Request {
                    name,
                    from,
                    line: line.clone(),
                    sent: self.step(),
                    visits: Vec::new(),
                });
            }
        }
    }

    /// Writes a line, and reads the whole answer. A crash comes after `cut` lines of it.
    fn exchange(&mut self, line: &str, cut: Option<usize>) -> Result<Vec<Line>, String> {
        let (step, mut printed) = (self.step(), Vec::new());
        let lines = &mut self.outcome.trace.lines;
        lines.push((step, format!("> {line}")));
        let first = lines.len();
        self.program.write(line)?;
        for _ in 0..MAX_LINES {
            let text = self.program.read()?;
            if text.is_empty() {
                continue;
            }
            let read = json::read(&text, self.options.role, self.options.log);
            let Some(read) = read.map_err(|why| format!("you printed `{}`. {why}", json::visible(&text)))?
            else {
                describe::abridge(lines, first, |count| (step, format!("< … {count} more lines")));
                return Ok(printed);
            };
            let lost =
                if cut.is_some_and(|cut| printed.len() >= cut) { "   (the crash came first)" } else { "" };
            lines.push((step, format!("< {}{lost}", json::visible(&text))));
            printed.push(read);
            self.outcome.printed += text.len();
        }
        lines.truncate(lines.len() - printed.len().saturating_sub(3));
        Err(format!("you printed {MAX_LINES} lines without a `done` line"))
    }

    fn give_program(&mut self, from: u16, read: &Line) -> Result<(), Violation> {
        let (is_start, you) =
            (matches!(read, Line::Start { .. }), (self.options.role, self.outcome.schedule.id));
        let cut = self.outcome.schedule.steps.last().and_then(|step| step.cut).filter(|_| !is_start);
        let text = json::write(read, from, self.options.log);
        let printed = self.exchange(&text, cut);
        let all = printed.as_deref().unwrap_or_default();
        let (out, lost) = all.split_at(cut.unwrap_or(usize::MAX).min(all.len()));
        let mut said = Vec::new();
        for line in out {
            match line {
                Line::Save(state) => self.state.clone_from(state),
                line => said.push(line.clone()),
            }
        }
        if !is_start {
            self.narrate_step(you, from, read, &said);
        }
        if let Err(why) = &printed {
            return Err((Rule::Lines, format!("After the line {} {why}.", json::visible(&text))));
        }
        match (self.options.role, self.outcome.trace.visits.last_mut()) {
            (Role::Acceptor, Some(visit)) if !is_start => visit.answer = said.first().cloned(),
            (Role::Acceptor, _) => {}
            (Role::Proposer, _) => self.post(you.1, &said),
        }
        let (step, is_log, is_cut) = (self.step(), self.options.log, cut.is_some());
        let exchange = Exchange { step, is_log, from, read, said: &said, is_cut, crashes: &self.crashes };
        self.checker.check(&exchange, &mut self.outcome.habits)?;
        if !is_cut {
            return Ok(());
        }
        self.narrate(&format!("You crash after {}, and start again.", count(out.len(), "line")));
        self.crash(!said.is_empty() && lost.iter().any(|line| matches!(line, Line::Save(_))))
    }

    fn crash(&mut self, is_before_save: bool) -> Result<(), Violation> {
        let step = self.step();
        self.crashes.push(Crash { step, is_before_save, state: self.state.clone() });
        self.outcome.trace.crashes.push(step);
        if self.outcome.schedule.steps.last().is_some_and(|step| step.is_real) {
            self.narrate("This time your process really ends.");
            self.program.restart().map_err(|why| (Rule::Lines, why))?;
        }
        self.start()
    }

    fn start(&mut self) -> Result<(), Violation> {
        let Schedule { id, acceptors, .. } = self.outcome.schedule;
        self.give_program(0, &Line::Start { id, acceptors, state: self.state.clone() })
    }
}
