//! Fault injection. Each fault is a type that knows its targets, how it begins and ends, and the
//! sentence that the timeline prints for it.
//!
//! A fault holds a handle to whatever it acts upon, so its caller only begins and ends it.
//! [`Chaos`] and the [torture](crate::torture) choose targets and times. A fault that is dropped
//! before its end leaves processes down or paused; `Supervisor::restore_all` brings them back.

pub mod both;
mod chaos;
pub mod disk;
pub mod kill;
pub mod links;
pub mod pause;
pub mod wipe;

use std::fmt::Display;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use synod_protocol::NodeId;
use tokio::time::sleep;

use crate::supervision::Supervisor;
use crate::timeline::{Action, Event};
pub use chaos::{Chaos, ChaosConfig, ChaosError};

/// A temporary failure. It prints as a sentence without a full stop, such as "a3 is killed".
pub trait Fault: Display {
    /// Begins the fault, and completes when the fault is in effect.
    fn begin(&mut self) -> LocalBoxFuture<'_, ()>;

    /// Ends the fault. Doesn't wait for the processes to recover.
    fn end(&mut self) -> LocalBoxFuture<'_, ()>;

    /// What the fault does to which processes, if one action describes it.
    fn action(&self) -> Option<(Action, &[NodeId])> {
        None
    }
}

/// Records a fault in the timeline, begins it, and waits for `duration`. The caller then ends it.
pub async fn inject(supervisor: &Supervisor, fault: &mut dyn Fault, duration: Duration) {
    let (action, nodes) = fault.action().unzip();
    let nodes = nodes.into_iter().flatten().map(NodeId::to_string).collect();
    let lasts_ms = duration.as_millis() as u64;
    supervisor.record(&Event::Fault { what: fault.to_string(), lasts_ms, action, nodes });

    fault.begin().await;
    sleep(duration).await;
}

/// The subject and verb of a sentence about `nodes`: "a1 is", "a1 and a2 are".
pub(crate) fn names_with_verb(nodes: &[NodeId]) -> String {
    format!("{} {}", names(nodes), if nodes.len() == 1 { "is" } else { "are" })
}

/// Several nodes as text: "a1, a2 and p3".
pub(crate) fn names(nodes: &[NodeId]) -> String {
    let names: Vec<_> = nodes.iter().map(ToString::to_string).collect();
    match names.split_last() {
        Some((last, [])) => last.clone(),
        Some((last, others)) => format!("{} and {last}", others.join(", ")),
        None => "nobody".into(),
    }
}
