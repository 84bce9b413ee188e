//! The sandbox, a cluster that people step through by hand, and the lessons that are played in it.

mod actor;
mod cast;
mod client;
mod envelope;
mod goal;
mod hint;
mod judge_run;
mod labels;
mod lanes;
mod lesson;
mod mistake;
mod moment;
mod moves;
mod picture;
#[cfg(all(unix, feature = "live"))]
mod recording;
mod request;
mod sandbox;
mod tally;
#[cfg(test)]
mod tests;
mod two_phase;
mod verdict;

pub(crate) use lesson::Lesson;
#[cfg(all(unix, feature = "live"))]
pub(crate) use recording::{Recording, open};
pub use request::{PlayRequest, PlayResponse, answer};
#[cfg(not(target_family = "wasm"))]
pub(crate) use {
    actor::Disk,
    cast::Formed,
    client::{NO_OP, drink_names, order},
    moment::{count, join_with_and},
};
