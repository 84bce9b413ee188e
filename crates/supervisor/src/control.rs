//! The commands with which a user controls a running supervisor and injects faults manually, such
//! as `ps`, `kill` and `cut`.
//!
//! Each command runs as a second `synod-supervisor` process (`command`). `logs` reads the log files
//! itself. The other commands work as follows:
//!
//! 1. The command finds the supervisor's data directory (`lookup`), using the list of running
//!    supervisors (`registration`).
//! 2. The command sends one request (`request`) through a Unix socket in that directory (`socket`).
//! 3. The supervisor executes the request (`executor`), and replies when it has taken effect.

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
pub use lookup::WhichSupervisor;
pub(crate) use registration::Registration;
pub(crate) use socket::{ControlSocket, SocketPath};
