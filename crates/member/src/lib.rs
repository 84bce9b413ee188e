//! A member's life cycle: what its start means, how its cluster is formed, which roles run in its
//! process, and who the other members are. Only the gateway and the server use this crate, so
//! nothing in it is promised.
//!
//! | module | job |
//! |---|---|
//! | `machine`, `wait` | what a server does next, and why it waits or stops; no I/O decides it |
//! | `driver` | the loop that runs the machine's tasks |
//! | `from_file`, `like_etcd` | those tasks, with a cluster file and with etcd's flags |
//! | `composition` | what they share: the roles in one process, the guard against twins, the end |
//! | `healing` | the tasks with which either kind replaces its own acceptor's disk |
//! | `gateway` | what they need of the ports for clients, which the gateway supplies |
//! | `member_list` | the replicated member list, and its changes as reconfigurations |
//! | `port`, `syntax` | listening sockets; URLs and durations as etcd writes them |

#[doc(hidden)]
pub mod composition;
#[doc(hidden)]
pub mod driver;
#[doc(hidden)]
pub mod from_file;
#[doc(hidden)]
pub mod gateway;
mod healing;
#[doc(hidden)]
pub mod like_etcd;
mod machine;
#[doc(hidden)]
pub mod member_list;
#[doc(hidden)]
pub mod port;
#[doc(hidden)]
pub mod syntax;
mod wait;
