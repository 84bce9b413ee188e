//! The benchmark: starts a cluster on this host, loads it with the client library, and prints
//! speed, latency and cost. If asked, it also measures etcd in the same run, with the same load,
//! round by round.
//!
//! [`shape`] says what is measured. [`synod`], [`etcd`] and [`bare`] are the systems.
//! [`load`] makes the calls, and [`rounds`] measures a case.
//! [`process`] and [`calls`] read what it cost, and
//! [`result`] sums up and compares rounds. Other questions have modules of their own: [`gap`] (the
//! leader is killed), [`growth`] (the cluster is old, or has lost something), [`overload`] (more
//! calls than it can answer), [`join`] (a learner comes back or joins), [`members`] (they change),
//! [`builds`] (is this build as fast as another one), [`count`] (instructions and allocations).
//! [`large`] has more data than memory, [`greedy`] a caller that takes all it can get.
//! Absent on purpose: any time that isn't measured in the run.

pub mod bare;
pub mod builds;
pub mod calls;
pub mod count;
pub mod etcd;
pub mod gap;
pub mod greedy;
pub mod growth;
pub mod idle;
pub mod join;
pub mod large;
pub mod load;
pub mod members;
pub mod overload;
pub mod process;
pub mod result;
pub mod rounds;
pub mod shape;
pub mod steady;
pub mod synod;
