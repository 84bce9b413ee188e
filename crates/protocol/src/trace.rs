//! Tracing: the events that each process records about its recent work, and their explanations for
//! people. Traces contain no keys or values, and consensus never depends on them.

pub mod events;
pub mod explain;
pub mod histogram;
pub mod summary;
