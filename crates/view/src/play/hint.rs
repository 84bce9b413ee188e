//! What Next does, and the next step for a reader who has no message left to deliver.
//!
//! A move is advised only after it was tried: the sandbox is replayed, and must then meet the goals
//! without any further idea of the reader. So the advice is also right in a teacher's lesson.

use synod_protocol::NodeId;

use super::lesson::{Next, Part};
use super::moves::Move;
use super::picture::{Action, actions};
use super::sandbox::Sandbox;
use super::verdict::{State, check_goals};

/// A plan is given up after so many moves.
const MAX_MOVES: usize = 100;

impl Part {
    /// What Next does after these moments, which led to `sandbox`.
    pub(super) fn next(&self, sandbox: &Sandbox, moments: &[String]) -> Next {
        let autoplay = || sandbox.next().map_or(Next::Nothing, Next::Play);
        let guide = self.guide().unwrap_or_default();
        let shared = moments.iter().zip(&guide).take_while(|(played, guided)| played == guided).count();
        if shared == moments.len() && shared < guide.len() {
            return Next::Play(guide[shared].clone());
        }
        let state = self.verdict(sandbox, moments).state;
        if state == State::Met || self.mistake.is_some() {
            return autoplay();
        }
        if moments == self.script && shared < guide.len() {
            return Next::Rewind(shared);
        }

        let search = || (state != State::Missed).then(|| helpful_move(self, sandbox, moments)).flatten();
        match sandbox.oldest_delivery().or_else(search) {
            Some(helpful) => Next::Play(helpful),
            None if self.right.is_empty() || shared == moments.len() => autoplay(),
            None => Next::Rewind(shared),
        }
    }
}

/// The items of all menus, each with the process that it stands beside.
fn menus(sandbox: &Sandbox) -> impl Iterator<Item = (NodeId, Action)> {
    let menu = |node| actions(sandbox, node).into_iter().map(move |action| (node, action));
    sandbox.cast().nodes().into_iter().flat_map(menu)
}

/// A move after which the goals can be met, if no message can arrive in `sandbox`.
///
/// The full plan repairs every fault, and then makes the moves of the sample answer. Its shortest
/// suffix that succeeds is taken. So each advice leaves a shorter plan, and the advice has an end.
fn helpful_move(part: &Part, sandbox: &Sandbox, moments: &[String]) -> Option<String> {
    let is_repair = |text: &String| match text.parse() {
        Ok(Move::Start(node)) => !part.needs_dead(node),
        Ok(Move::Resume(_) | Move::Mend(..)) => true,
        _ => false,
    };
    let mut plan = Vec::from_iter(menus(sandbox).map(|(_, action)| action.happens).filter(is_repair));
    let sample = part.right.iter().take(1).flat_map(|answer| &answer.moments);
    let sample = sample.flat_map(|moment| moment.split_whitespace());
    plan.extend(sample.filter(|text| !matches!(text.parse(), Ok(Move::Deliver { .. }))).map(String::from));

    (0..=plan.len()).rev().find_map(|skipped| try_plan(part, moments, &plan[skipped..]))
}

/// Plays the moves of `plan` that the menus offer, and then those of autoplay. All messages arrive
/// in between. Returns the first move, if the goals are met in the end.
fn try_plan(part: &Part, moments: &[String], plan: &[String]) -> Option<String> {
    let mut sandbox = part.after(moments).ok()?;
    let mut plan = plan.iter().cloned();
    let mut first = None;
    for _ in 0..MAX_MOVES {
        let is_offered = |next: &String| menus(&sandbox).any(|(_, action)| action.happens == *next);
        let next = sandbox.oldest_delivery().or_else(|| plan.find(is_offered));
        let next = next.or_else(|| sandbox.next().filter(is_offered))?;
        sandbox.play(&next).ok()?;
        first.get_or_insert(next);
        match check_goals(&sandbox, &part.goal).state {
            State::Met => return first,
            State::Missed => return None,
            State::Open | State::Wrong => {}
        }
    }
    None
}

/// How the reader does by hand what Next would do after so many moments.
pub(super) fn advice(part: &Part, sandbox: &Sandbox, step: usize, next: &Next) -> String {
    let how = match next {
        // The reader must not change the lesson's setup.
        Next::Play(_) if step < part.fixed() => "press **Next**".to_string(),
        Next::Play(moment) => {
            let first = moment.split_whitespace().next();
            match menus(sandbox).find(|(_, action)| Some(action.happens.as_str()) == first) {
                Some((node, action)) => format!("choose **{}** (⋮ beside {node})", action.text),
                None => "press **Next**".to_string(),
            }
        }
        Next::Rewind(kept) if *kept >= part.fixed() => {
            format!("**go back to moment {kept}**, and try another move")
        }
        Next::Rewind(_) | Next::Nothing => "press **Start over**".to_string(),
    };
    format!("No message can arrive. To go on, {how}.")
}
