//! The same promises at the client library and at the gateway.
//!
//! What lies in `shared` also runs once with the real programs, and there with the `synod` command
//! as a third entry point. `site` is a cluster with two hosts, each with both entry points.

#[path = "../shared/entry_points/calls.rs"]
mod calls;
mod cancellation;
mod compacting;
#[path = "../shared/entry_points/exclusion.rs"]
mod exclusion;
mod faults;
#[path = "../shared/entry_points/gateway.rs"]
mod gateway;
#[path = "../shared/entry_points/interface.rs"]
mod interface;
mod lagging;
#[path = "../shared/entry_points/library.rs"]
mod library;
mod queue;
mod recipes;
#[path = "../shared/entry_points/site.rs"]
mod site;
#[path = "../shared/entry_points/verdict.rs"]
mod verdict;
#[path = "../shared/entry_points/visitors.rs"]
mod visitors;
#[path = "../shared/entry_points/waiting.rs"]
mod waiting;
mod wiring;

use interface::{AGAIN, End, EntryPoint, Heard, Hold, LINES, Line, in_time, text, times, until};
pub(crate) use site::Site;
