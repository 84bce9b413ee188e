//! Process pauses (SIGSTOP). A paused process answers nothing while its connections stay open, and
//! sees its clock jump when it resumes.

use std::fmt;

use futures::future::{FutureExt, LocalBoxFuture};
use synod_protocol::NodeId;

use super::{Fault, names_with_verb};
use crate::supervision::Supervisor;
use crate::timeline::Action;

/// Pauses these processes at once.
#[derive(Debug)]
pub struct Pause {
    supervisor: Supervisor,
    nodes: Vec<NodeId>,
}

impl Pause {
    /// A fault that pauses `nodes`.
    pub fn new(supervisor: &Supervisor, nodes: Vec<NodeId>) -> Pause {
        Pause { supervisor: supervisor.clone(), nodes }
    }

    fn set(&mut self, paused: bool) -> LocalBoxFuture<'_, ()> {
        async move {
            let fleet = &self.supervisor.state().fleet;
            self.nodes.iter().for_each(|node| fleet.pause(*node, paused));
        }
        .boxed_local()
    }
}

impl fmt::Display for Pause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} paused", names_with_verb(&self.nodes))
    }
}

impl Fault for Pause {
    fn action(&self) -> Option<(Action, &[NodeId])> {
        Some((Action::Pause, &self.nodes))
    }

    fn begin(&mut self) -> LocalBoxFuture<'_, ()> {
        self.set(true)
    }

    fn end(&mut self) -> LocalBoxFuture<'_, ()> {
        self.set(false)
    }
}
