//! What the page asks, and the answer. Nothing is kept between two questions: each scenario is
//! played from its start. So a server and a browser answer alike, and an address holds a state.

use serde::{Deserialize, Serialize};

use super::cast::Cast;
use super::goal::Goal;
use super::lesson::{Lesson, OWN};
use super::moment::Moment;
use super::picture::Picture;
use super::stage::Stage;
use super::verdict::{State, Verdict};
use crate::trace::Trace;

/// Most moments of a scenario.
pub(super) const MOST_MOMENTS: usize = 400;
/// Most characters of a moment.
const MOST_TEXT: usize = 400;

/// What the page asks for: the picture of a scenario at one moment.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Question {
    /// The name of one of Synod's lessons.
    lesson: Option<String>,
    /// The text of another lesson.
    source: Option<String>,
    /// Whether to play that lesson's answers too, and to tell its words.
    #[serde(default)]
    load: bool,
    /// Which part, from 0.
    #[serde(default)]
    part: usize,
    /// Who is on a stage without a lesson.
    cast: Option<Cast>,
    /// What the judge has found, as JSON: instead of a stage.
    run: Option<String>,
    /// The moments; without them, the lesson's story.
    moments: Option<Vec<String>>,
    /// How many of them have happened; without it, as many as when the reader comes.
    step: Option<usize>,
}

/// The answer.
#[derive(Debug, Serialize)]
pub struct Answered {
    moments: Vec<String>,
    step: usize,
    #[serde(flatten)]
    run: Run,
    /// The same moments with a mistake.
    twin: Option<Run>,
    solved: bool,
    verdict: Option<Verdict>,
    /// Why Next can do nothing.
    stuck: Option<String>,
    lesson: Option<Lesson>,
}

/// One board.
#[derive(Debug, Serialize)]
pub(super) struct Run {
    pub(super) title: String,
    /// A sentence for every moment, those to come included.
    pub(super) told: Vec<Moment>,
    pub(super) picture: Picture,
}

pub(super) fn fits(moments: &[String]) -> Result<(), String> {
    match moments.len() > MOST_MOMENTS || moments.iter().any(|moment| moment.len() > MOST_TEXT) {
        true => Err(format!(
            "a scenario has at most {MOST_MOMENTS} moments of {MOST_TEXT} characters; start over"
        )),
        false => Ok(()),
    }
}

/// Plays a scenario from its start.
pub fn answer(question: Question) -> Result<Answered, String> {
    if let Some(run) = &question.run {
        let trace: Trace =
            serde_json::from_str(run).map_err(|error| format!("this is no run of the judge: {error}"))?;
        let step = question.step.unwrap_or(1).min(trace.steps.len());
        let run = super::judged::draw(&trace, step)?;
        return Ok(Answered {
            moments: trace.steps,
            step,
            run,
            twin: None,
            solved: false,
            verdict: None,
            stuck: None,
            lesson: None,
        });
    }
    let lesson = match (&question.source, &question.lesson) {
        (Some(text), name) if question.load => Some(Lesson::load(name.as_deref().unwrap_or_default(), text)?),
        (Some(text), _) => Some(Lesson::read(text)?),
        (None, Some(name)) => {
            let own = OWN.iter().find(|(known, _)| known == name);
            Some(Lesson::read(own.ok_or_else(|| format!("there is no lesson `{name}`"))?.1)?)
        }
        (None, None) => None,
    };
    let part = lesson
        .as_ref()
        .map(|lesson| lesson.parts.get(question.part).ok_or("the lesson has no such part"))
        .transpose()?;
    let cast = part.map(|part| part.cast).or(question.cast).ok_or("a stage needs a lesson or a cast")?;
    cast.check()?;
    let mistake = part.and_then(|part| part.mistake);
    // Two runs share only the moves of the story.
    let moments = question.moments.filter(|_| mistake.is_none());
    let moments = moments.or(part.map(|part| part.script.clone())).unwrap_or_default();
    fits(&moments)?;
    let step = question.step.unwrap_or(part.map_or(moments.len(), |part| part.begin())).min(moments.len());
    let (mut verdict, mut stuck) = (None, None);
    let mut play = |mistake, title| {
        let mut stage = Stage::new(cast, mistake);
        let mut told = stage.play_all(&moments[..step])?;
        let picture = stage.picture(part.and_then(|part| part.goal.iter().find_map(Goal::slot)));
        verdict = part.map(|part| part.verdict(&mut stage, &moments[..step]));
        stuck = stage.able().err().filter(|_| picture.next.is_none());
        told.extend(stage.play_all(&moments[step..])?);
        Ok::<Run, String>(Run { title, told, picture })
    };
    let [right, wrong] = mistake.map(|mistake| mistake.titles()).unwrap_or_default();
    let run = play(None, right)?;
    let twin = mistake.map(|mistake| play(Some(mistake), wrong)).transpose()?;
    let solved = verdict.as_ref().is_some_and(|verdict| verdict.state == State::Met);
    Ok(Answered {
        moments,
        step,
        run,
        twin,
        solved,
        verdict,
        stuck,
        lesson: lesson.filter(|_| question.load),
    })
}
