//! Takes data out of a cluster, and brings it in. Printing, arguments and exit codes belong to the
//! `synod` command.
//!
//! | module | job |
//! |---|---|
//! | [`backup`] | writes a cluster's state into a file, and reads such files and etcd's snapshots |
//! | [`series`] | keeps a directory of the most recent backups |
//! | [`archive`] | archives changes continuously, for point-in-time recovery |
//! | [`restore`] | loads any of these into a new cluster |
//! | [`recovery`] | computes the state to load from the survivors of a lost cluster |
//! | `source` | chooses the learner that the others work with |

pub mod archive;
pub mod backup;
pub mod recovery;
mod report;
pub mod restore;
pub mod series;
mod source;

pub use report::{Level, LogReport, Report};
