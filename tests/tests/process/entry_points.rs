//! The same promises at every entry point: the client library, the `synod` command and the gateway.
//!
//! `calls` says what can be asked, and `library`, `command` and `gateway` ask it. `site` is a
//! cluster with two hosts, each with all three entry points. `verdict` judges the answers. Each of
//! the other files holds one property, for all entry points. What lies in `shared` runs in
//! virtual time too, with many seeds and without the command.

#[path = "../shared/entry_points/calls.rs"]
mod calls;
mod cancellation;
mod command;
#[path = "../shared/entry_points/exclusion.rs"]
mod exclusion;
mod faults;
#[path = "../shared/entry_points/gateway.rs"]
mod gateway;
#[path = "../shared/entry_points/interface.rs"]
mod interface;
mod lagging;
mod leaks;
mod lease_renewal;
#[path = "../shared/entry_points/library.rs"]
mod library;
mod queue;
mod racing;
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
