//! Runs an exploration to its end and says what it found.

use std::collections::{HashSet, VecDeque};
use std::hash::BuildHasher;
use std::time::Instant;

use crate::intern::Mixing;
use crate::model::Action;
use crate::step::{Event, Goal, Rule};
use crate::tables::Synod;
use crate::world::{Config, Envelope, Observed};

/// What an exploration found.
#[derive(Debug)]
pub(crate) struct Found {
    /// Distinct states.
    pub(crate) states: usize,
    /// The broken rule and the steps that led to it; `None` if no rule was broken.
    pub(crate) broken: Option<(Rule, String)>,
    /// What was seen, as bits of [`Goal`].
    pub(crate) goals: u32,
    /// Disks and chosen values of every state, if they are collected.
    pub(crate) collected: HashSet<Observed>,
}

/// Explores every state that `config` allows. It stops early only at a broken rule. Nothing else
/// limits it, so if no rule is broken, every state was seen.
///
/// A world has one thread, so its tables need no locks: worlds run side by side instead. States are
/// told apart by a hash of 64 bits.
pub(crate) fn explore(name: &str, config: Config) -> Found {
    silence_expected_panics();
    let (began, model, mixing) = (Instant::now(), Synod::new(config), Mixing::default());
    let first = model.first_state();
    let mut seen: HashSet<u64, Mixing> = [mixing.hash_one(first)].into_iter().collect();
    // For each state, by its number: from which one it was reached, and how.
    let mut origins: Vec<Option<(u32, Action)>> = vec![None];
    let (mut waiting, mut actions, mut reached, mut broken) =
        (VecDeque::from([(0, first)]), Vec::new(), Vec::new(), None);
    let take = if model.config.breadth_first { VecDeque::pop_front } else { VecDeque::pop_back };
    while let Some((number, state)) = take(&mut waiting) {
        if let Some(failure) = model.failure(&state) {
            broken = Some((
                failure.rule,
                format!("{:?}: {}\n{}", failure.rule, failure.text, describe_path(&model, &origins, number)),
            ));
            break;
        }
        if model.config.collect {
            model.collect(&state);
        }
        model.actions(&state, &mut actions);
        reached
            .extend(actions.drain(..).filter_map(|action| Some((action, model.next_state(&state, action)?))));
        // In a loop of their own, these lookups wait for the memory together.
        for (action, next) in reached.drain(..) {
            if seen.insert(mixing.hash_one(next)) {
                waiting.push_back((u32::try_from(origins.len()).unwrap(), next));
                origins.push(Some((number, action)));
            }
        }
    }
    println!("{name}: {} states, {:.1} s; {}", seen.len(), began.elapsed().as_secs_f64(), model.sizes());
    Found { states: seen.len(), broken, goals: model.goals(), collected: model.collected.take() }
}

/// The steps that led to a state, one per line.
fn describe_path(model: &Synod, origins: &[Option<(u32, Action)>], last: u32) -> String {
    let back =
        Vec::from_iter(std::iter::successors(origins[last as usize], |(from, _)| origins[*from as usize]));
    back.iter().rev().map(|(_, action)| describe_event(model, action.index, action.event)).collect()
}

fn describe_event(model: &Synod, index: u8, event: Event) -> String {
    let node = model.config.node(usize::from(index));
    match event {
        Event::Run(number) => {
            model.runs.get(number).iter().map(|event| describe_event(model, index, *event)).collect()
        }
        Event::Deliver(number) => {
            let Envelope { from, message, .. } = &*model.envelopes.get(number);
            format!("  {node} gets of {from}: {message:?}\n")
        }
        Event::DeliverThenCrash(number, kept) => {
            let Envelope { from, message, .. } = &*model.envelopes.get(number);
            format!("  {node} gets of {from}, and crashes with {kept} records kept: {message:?}\n")
        }
        Event::Sync
        | Event::Crash(_)
        | Event::Campaign
        | Event::StepDown
        | Event::HandOver
        | Event::TakeOver
        | Event::Offer
        | Event::Change(_)
        | Event::Fire(_)
        | Event::FireLearner(_)
        | Event::Read
        | Event::Restart => format!("  {node}: {event:?}\n"),
    }
}

/// The names of missing coverage goals.
pub(crate) fn lacking(found: &Found, needed: &[Goal]) -> Vec<Goal> {
    needed.iter().copied().filter(|goal| found.goals & goal.bit() == 0).collect()
}

/// A failed assertion of a role is a finding of the model, and reported with its text. It isn't
/// printed as well.
fn silence_expected_panics() {
    static ONCE: std::sync::Once = std::sync::Once::new();
    ONCE.call_once(|| {
        let usual = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if !crate::events::is_expected() {
                usual(panic);
            }
        }));
    });
}
