//! Faults by hand. A second `synod-supervisor` (`command`) sends one `request` through a `socket`
//! in the data directory. The running one carries it out (`executor`), and replies when it has
//! happened. `lookup` finds that directory among the `registration`s of the running supervisors.

mod command;
mod data_faults;
mod executor;
mod logs;
mod lookup;
mod process_table;
mod registration;
mod request;
mod socket;

pub use command::ControlCommand;
pub(crate) use executor::Executor;
pub(crate) use registration::Registration;
pub(crate) use socket::{ControlSocket, SocketPath};
