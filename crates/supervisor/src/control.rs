//! Faults by hand. A second `synod-supervisor` (`command`) sends one `request` through a `socket`
//! in the data directory. The running one carries it out (`executor`), and replies when it has
//! happened.

mod command;
mod executor;
mod process_table;
mod request;
mod socket;

pub use command::ControlCommand;
pub(crate) use executor::Executor;
pub(crate) use socket::{ControlSocket, SocketPath};
