//! The page's request, and the response. Both are stateless: each scenario is
//! played from its start. So a server and a browser answer alike, and an address holds a state.

use serde::{Deserialize, Serialize};

use super::cast::Cast;
use super::goal::Goal;
use super::hint::advice;
use super::lesson::{Lesson, Next, OWN};
use super::moves::check_length;
use super::picture::{Run, picture};
use super::sandbox::Sandbox;
use super::verdict::{State, Verdict};
use crate::trace::Trace;

/// What the page asks for: the picture of a scenario at one moment.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlayRequest {
    /// The name of one of Synod's lessons.
    lesson: Option<String>,
    /// The text of another lesson.
    source: Option<String>,
    /// Whether to play that lesson's answers too, and to return its texts.
    #[serde(default)]
    load: bool,
    /// Which part, from 0.
    #[serde(default)]
    part: usize,
    /// The cast of a sandbox without a lesson.
    cast: Option<Cast>,
    /// What the judge has found, as JSON: it is shown instead of a sandbox.
    run: Option<String>,
    /// The moments; without them, the lesson's story.
    moments: Option<Vec<String>>,
    /// How many of them have happened; without it, as many as when the reader comes.
    step: Option<usize>,
}

/// The answer.
#[derive(Debug, Serialize)]
pub struct PlayResponse {
    moments: Vec<String>,
    step: usize,
    #[serde(flatten)]
    run: Run,
    /// The same moments with a mistake.
    twin: Option<Run>,
    solved: bool,
    verdict: Option<Verdict>,
    /// The next step, if the task is open and no message can arrive.
    hint: Option<String>,
    /// Why Next can do nothing.
    stuck: Option<String>,
    /// How many moments Next keeps, if it goes back to show a solution.
    rewind: Option<usize>,
    lesson: Option<Lesson>,
}

/// Plays a scenario from its start.
pub fn answer(request: PlayRequest) -> Result<PlayResponse, String> {
    if let Some(run) = &request.run {
        let trace: Trace = serde_json::from_str(run)
            .map_err(|error| format!("can't parse the judge's recorded run: {error}"))?;
        let step = request.step.unwrap_or(1).min(trace.steps.len());
        let run = super::judge_run::draw(&trace, step)?;
        return Ok(PlayResponse {
            moments: trace.steps,
            step,
            run,
            twin: None,
            solved: false,
            verdict: None,
            hint: None,
            stuck: None,
            rewind: None,
            lesson: None,
        });
    }
    let lesson = match (&request.source, &request.lesson) {
        (Some(text), name) if request.load => Some(Lesson::load(name.as_deref().unwrap_or_default(), text)?),
        (Some(text), _) => Some(Lesson::read(text)?),
        (None, Some(name)) => {
            let own = OWN.iter().find(|(known, _)| known == name);
            Some(Lesson::read(own.ok_or_else(|| format!("there is no lesson `{name}`"))?.1)?)
        }
        (None, None) => None,
    };
    let part = lesson
        .as_ref()
        .map(|lesson| lesson.parts.get(request.part).ok_or("the lesson has no such part"))
        .transpose()?;
    let cast =
        part.map(|part| part.cast).or(request.cast).ok_or("the request names neither a lesson nor a cast")?;
    cast.check()?;
    let mistake = part.and_then(|part| part.mistake);
    // Two runs share only the moves of the story.
    let moments = request.moments.filter(|_| mistake.is_none());
    let moments = moments.or(part.map(|part| part.script.clone())).unwrap_or_default();
    check_length(&moments)?;
    let step = request.step.unwrap_or(part.map_or(moments.len(), |part| part.begin())).min(moments.len());
    let (mut verdict, mut hint, mut stuck, mut rewind) = (None, None, None, None);
    let mut play = |mistake, title| {
        let mut sandbox = Sandbox::new(cast, mistake);
        let mut narrated = sandbox.play_all(&moments[..step])?;
        let mut picture = picture(&sandbox, part.and_then(|part| part.goal.iter().find_map(Goal::slot)));
        if let Some(part) = part {
            let state = verdict.insert(part.verdict(&sandbox, &moments[..step])).state;
            let next = part.next(&sandbox, &moments[..step]);
            if state != State::Met && part.mistake.is_none() && sandbox.oldest_delivery().is_none() {
                hint = Some(advice(part, &sandbox, step, &next));
            }
            match next {
                Next::Play(moment) => picture.next = Some(moment),
                Next::Rewind(kept) => (picture.next, rewind) = (None, Some(kept)),
                Next::Nothing => {}
            }
        }
        stuck = sandbox.viable_proposers().err().filter(|_| picture.next.is_none());
        narrated.extend(sandbox.play_all(&moments[step..])?);
        Ok::<Run, String>(Run { title, narrated, picture })
    };
    let [right, wrong] = mistake.map(|mistake| mistake.titles()).unwrap_or_default();
    let run = play(None, right)?;
    let twin = mistake.map(|mistake| play(Some(mistake), wrong)).transpose()?;
    let solved = verdict.as_ref().is_some_and(|verdict| verdict.state == State::Met);
    Ok(PlayResponse {
        moments,
        step,
        run,
        twin,
        solved,
        verdict,
        hint,
        stuck,
        rewind,
        lesson: lesson.filter(|_| request.load),
    })
}
