//! A server, which runs all roles of a host and its gateway in one process. This crate determines
//! how the server starts, forms or joins a cluster, and tracks the other members. It builds the
//! program `synod-server`, and gives `synod-gateway` its etcd mode.
//!
//! A server is configured either by a cluster file, or by etcd's flags ("etcd mode").
//!
//! | module | purpose |
//! |---|---|
//! | `machine`, `wait` | the state machine, without I/O, that determines a server's next action |
//! | `driver` | the loop that runs the state machine's tasks |
//! | `from_file` | the tasks of a server with a cluster file |
//! | `like_etcd` | the tasks of a server in etcd mode |
//! | `composition` | code for both modes: starting and stopping roles, and forming a cluster |
//! | `self_replacement` | the tasks with which a server replaces its own acceptor's disk |
//! | `etcd_program` | the `main` function of both programs in etcd mode |
//!
//! The crate uses these terms in addition to those of the manual's glossary:
//!
//! | term | meaning |
//! |---|---|
//! | voter | A member whose roles are in the roster. A *sole voter* is a cluster's only voter. |
//! | announced | In the member list, but not yet in the roster. |
//! | home | The directory with a member's data in etcd mode, normally `DATA_DIR/member`. |
//! | member record | The file `member.json` in the home, which includes the member list. |
//! | seed | Another member in `--initial-cluster`, which is asked for the running cluster. |
//! | load | Filling a new cluster from a snapshot, or from old data with `--force-new-cluster`. |

pub mod composition;
mod driver;
pub mod etcd_program;
pub mod from_file;
pub mod like_etcd;
mod machine;
mod self_replacement;
mod wait;

pub use driver::{run_found_roles, run_from_file, run_like_etcd};
