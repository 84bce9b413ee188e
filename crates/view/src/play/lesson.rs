//! Lessons: text files with prose, a script of moves, and something for the reader to do.
//!
//! A lesson has one or several parts, each with its own sandbox. The reader takes over after some
//! moments of the script. A file may name answers that are right and wrong: they are played when it
//! is loaded, and must be what they claim. Next leads along the first right answer, so a reader can
//! finish every part with Next alone.

use serde::{Deserialize, Serialize};
use synod_protocol::NodeId;

use super::cast::Cast;
use super::goal::Goal;
use super::mistake::Mistake;
use super::moves::{MAX_MOMENTS, check_length};
use super::sandbox::Sandbox;
use super::verdict::{State, Verdict, check_goals};

/// A lesson as parsed from its file. The page gets its texts.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Lesson {
    /// What its address calls it.
    #[serde(skip_deserializing)]
    pub name: String,
    /// The text of a teacher's file. The page sends it with each question.
    #[serde(skip_deserializing)]
    source: Option<String>,
    /// Where the page words a reason otherwise than a sample answer expects. That is no error, so
    /// that a lesson still opens when the wording changes.
    #[serde(skip_deserializing)]
    pub(crate) warnings: Vec<String>,
    pub(crate) title: String,
    #[serde(rename(deserialize = "part"))]
    pub(crate) parts: Vec<Part>,
}

/// One part of a lesson, with its own sandbox.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Part {
    /// What the reader sees, in one or two sentences.
    pub(crate) story: String,
    /// What the reader is to do.
    pub(crate) task: String,
    /// The task on a worksheet, where nothing can be clicked; by default `task`.
    worksheet: Option<String>,
    /// What to say when it is done.
    pub(crate) done: String,
    /// Where to read about it in the literature.
    #[serde(default)]
    pub(super) paper: String,
    /// More to read below the board.
    #[serde(default)]
    more: String,
    #[serde(skip_serializing)]
    pub(super) cast: Cast,
    /// The story's moments.
    #[serde(default, skip_serializing)]
    pub(super) script: Vec<String>,
    /// How many of them are over when the reader comes; by default all.
    #[serde(skip_serializing)]
    begin: Option<usize>,
    /// How many of them an answer must keep; by default those that are over.
    #[serde(skip_serializing)]
    fixed: Option<usize>,
    /// A second run stands beside the story, and differs in this alone. The goals are about it.
    #[serde(skip_serializing)]
    pub(super) mistake: Option<Mistake>,
    /// All must hold.
    #[serde(skip_serializing)]
    pub(super) goal: Vec<Goal>,
    /// Further goals, which the reader needn't meet.
    #[serde(default, skip_serializing)]
    bonus: Vec<Goal>,
    #[serde(default, skip_serializing)]
    pub(super) right: Vec<Answer>,
    #[serde(default, skip_serializing)]
    pub(super) wrong: Vec<Answer>,
}

/// What a reader may try: goes back, and then plays other moments.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Answer {
    /// How many moments of the story stay; by default those that are over.
    keep: Option<usize>,
    #[serde(default)]
    pub(super) moments: Vec<String>,
    /// Then presses Next so often, or until nothing happens any more.
    #[serde(default)]
    next: usize,
    /// Words that the page must give as the reason.
    #[serde(default)]
    pub(super) says: String,
}

/// What Next does when the page has no more moments to replay.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    Play(String),
    /// It keeps only so many moments: those that the reader shares with the first right answer.
    Rewind(usize),
    Nothing,
}

macro_rules! lessons {
    ($($file:literal)+) => { &[$(($file, include_str!(concat!("../../lessons/", $file, ".toml")))),+] };
}

/// Synod's own lessons in order: the name that the address has, and the text.
pub(super) const OWN: &[(&str, &str)] = lessons!("agreement" "lost" "duel" "highest" "minority" "majority" "two-phase" "log" "read" "disk" "yours");

impl Lesson {
    /// Synod's own lessons, in order.
    pub(crate) fn own() -> Vec<Lesson> {
        let read = |(name, text): &(&str, &str)| Lesson {
            name: name.to_string(),
            ..Lesson::read(text).expect("a test loads each")
        };
        OWN.iter().map(read).collect()
    }

    /// Reads a teacher's lesson, and plays its stories and answers. The error says what to mend.
    pub(crate) fn load(name: &str, text: &str) -> Result<Lesson, String> {
        let lesson = Lesson::read(text)?;
        let warnings = lesson.each_part(Part::verify_answers)?.into_iter().zip(1..);
        let warnings = warnings
            .flat_map(|(all, number)| all.into_iter().map(move |warning| format!("part {number}: {warning}")))
            .collect();
        Ok(Lesson { name: name.into(), source: Some(text.into()), warnings, ..lesson })
    }

    pub(super) fn read(text: &str) -> Result<Lesson, String> {
        let lesson: Lesson = toml::from_str(text).map_err(|error| error.to_string())?;
        if lesson.parts.is_empty() {
            return Err("a lesson needs a [[part]]".into());
        }
        lesson.each_part(Part::check)?;
        Ok(lesson)
    }

    fn each_part<T>(&self, check: fn(&Part) -> Result<T, String>) -> Result<Vec<T>, String> {
        self.parts
            .iter()
            .zip(1..)
            .map(|(part, number)| check(part).map_err(|why| format!("part {number}: {why}")))
            .collect()
    }
}

impl Part {
    pub(super) fn begin(&self) -> usize {
        self.begin.unwrap_or(self.script.len())
    }

    pub(super) fn fixed(&self) -> usize {
        self.fixed.unwrap_or(self.begin())
    }

    pub(super) fn needs_dead(&self, node: NodeId) -> bool {
        self.goal.contains(&Goal::Dead(node))
    }

    fn check(&self) -> Result<(), String> {
        self.cast.check()?;
        let kept = self.right.iter().chain(&self.wrong).filter_map(|answer| answer.keep);
        if kept.chain([self.begin(), self.fixed()]).any(|moments| moments > self.script.len()) {
            return Err(format!(
                "`begin`, `fixed` and `keep` must not exceed the number of moments in the script, which has {}",
                self.script.len()
            ));
        }
        let mut named =
            self.goal.iter().chain(&self.bonus).flat_map(Goal::nodes).chain(self.mistake.map(Mistake::who));
        match named.find(|node| !self.cast.nodes().contains(node)) {
            Some(unknown_node) => Err(format!("{unknown_node} is named, but the cast has no {unknown_node}")),
            None if self.goal.is_empty() => Err("the task needs a goal, such as `c1 has tea`".into()),
            None => Ok(()),
        }
    }

    /// The sandbox after these moments.
    pub(super) fn after(&self, moments: &[String]) -> Result<Sandbox, String> {
        check_length(moments)?;
        let mut sandbox = Sandbox::new(self.cast, self.mistake);
        sandbox.play_all(moments)?;
        Ok(sandbox)
    }

    /// The moments of an answer, before Next is pressed.
    pub(super) fn moments_of(&self, answer: &Answer) -> Vec<String> {
        [&self.script[..answer.keep.unwrap_or(self.begin())], &answer.moments].concat()
    }

    /// The moments along which Next leads.
    pub(super) fn guide(&self) -> Option<Vec<String>> {
        self.right.first().filter(|_| self.mistake.is_none()).map(|answer| self.moments_of(answer))
    }

    /// Plays the sample answers. Returns a warning for each whose reason lacks the expected words.
    fn verify_answers(&self) -> Result<Vec<String>, String> {
        let mut warnings = Vec::new();
        self.after(&self.script)?;
        Sandbox::new(self.cast, None).play_all(&self.script)?;
        for (kind, answers) in [("right", &self.right), ("wrong", &self.wrong)] {
            for (answer, number) in answers.iter().zip(1..) {
                let mut moments = self.moments_of(answer);
                let mut sandbox =
                    self.after(&moments).map_err(|why| format!("{kind} answer {number}: {why}"))?;
                for _ in 0..answer.next.min(MAX_MOMENTS) {
                    let Some(next) = sandbox.next() else { break };
                    sandbox.play(&next)?;
                    moments.push(next);
                }
                let Verdict { state, reason } = self.verdict(&sandbox, &moments);
                if (state == State::Met) != (kind == "right") {
                    let does = if state == State::Met { "meets" } else { "doesn't meet" };
                    return Err(format!(
                        "{kind} answer {number} {does} the goal, and the page says: {reason}"
                    ));
                }
                if !reason.contains(&answer.says) {
                    let says = &answer.says;
                    warnings.push(format!(
                        "{kind} answer {number} expects `{says}`, but the page says: {reason}"
                    ));
                }
            }
        }
        Ok(warnings)
    }

    /// How far the reader is after these moments, which led to `sandbox`.
    pub(super) fn verdict(&self, sandbox: &Sandbox, moments: &[String]) -> Verdict {
        let fixed = self.fixed();
        if moments.iter().zip(&self.script[..fixed]).any(|(played, story)| played != story) {
            return State::Missed.because(format!(
                "You changed the lesson's setup: the task begins after moment {fixed}. Keep playing, or \
                 start over."
            ));
        }
        if moments.len() <= self.begin() && self.script.starts_with(moments) {
            return State::Open.because("");
        }
        let verdict = match check_goals(sandbox, &self.goal) {
            Verdict { state: State::Met, .. } if !self.bonus.is_empty() => self.judge_bonus(sandbox),
            Verdict { state: State::Open, reason } if self.mistake.is_none() && sandbox.next().is_none() => {
                State::Wrong.because(
                    sandbox.viable_proposers().err().map_or(reason.clone(), |why| format!("{reason} {why}")),
                )
            }
            verdict => verdict,
        };
        // A reader who follows the story, or Next, has made no mistake.
        let is_led =
            self.guide().is_some_and(|guide| self.script.starts_with(moments) || guide.starts_with(moments));
        if is_led { Verdict { state: verdict.state.min(State::Open), ..verdict } } else { verdict }
    }

    /// The verdict once the goals are met.
    fn judge_bonus(&self, sandbox: &Sandbox) -> Verdict {
        let Verdict { state, reason } = check_goals(sandbox, &self.bonus);
        State::Met.because(match state {
            State::Met => "You have earned the bonus too.".to_string(),
            State::Open | State::Wrong => format!("The bonus is still open. {reason}"),
            State::Missed => format!("For the bonus, start over. {reason}"),
        })
    }
}
