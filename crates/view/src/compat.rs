//! Public items of earlier releases, kept so that programs that use them still compile. No other
//! code in this workspace uses them.

use serde::Serialize;

use crate::play::{Lesson, PlayResponse};

/// Re-exported by `crate::judge`.
#[cfg(not(target_family = "wasm"))]
pub(crate) mod judge {
    pub use crate::judge::JudgeOptions as Exam;
}

/// Re-exported by `crate::play`.
pub(crate) mod play {
    pub use super::{Contents, contents};
    pub use crate::play::{PlayRequest as Question, PlayResponse as Answered};
}

/// The name, title and tasks of one of the interactive Paxos lessons. A [`Lesson`] contains the
/// same information.
#[derive(Debug, Serialize)]
pub struct Contents {
    name: String,
    title: String,
    parts: Vec<Task>,
}

/// The texts that accompany one part of a lesson.
#[derive(Debug, Serialize)]
struct Task {
    story: String,
    task: String,
    done: String,
}

/// The built-in lessons, in the order in which [`Lesson::own`] lists them.
pub fn contents() -> Vec<Contents> {
    let summary = |Lesson { name, title, parts, .. }| {
        let tasks =
            parts.into_iter().map(|part| Task { story: part.story, task: part.task, done: part.done });
        Contents { name, title, parts: tasks.collect() }
    };
    Lesson::own().into_iter().map(summary).collect()
}

/// Two responses are equal if they serialize to the same JSON.
impl PartialEq for PlayResponse {
    fn eq(&self, other: &PlayResponse) -> bool {
        let json = |answer| serde_json::to_string(answer).expect("the page gets every answer as JSON");
        json(self) == json(other)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::play::{answer, contents};

    #[test]
    fn the_items_of_the_first_release_list_lessons_and_compare_answers() {
        let lessons = json!(contents());
        assert!(lessons[0]["title"].is_string() && lessons[0]["parts"][0]["task"].is_string());
        let ask = |lesson: usize| {
            answer(serde_json::from_value(json!({ "lesson": lessons[lesson]["name"] })).unwrap()).unwrap()
        };
        assert!(ask(0) == ask(0) && ask(0) != ask(1));
    }
}
