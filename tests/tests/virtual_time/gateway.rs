//! What etcd's clients see at a gateway, through its own HTTP/2 and HTTP/1.1 server.

mod alerts;
mod answers;
mod bursts;
mod compaction;
mod costs;
mod credentials;
mod deadlines;
mod edges;
mod fair_scheduling;
mod history_start;
mod kube;
mod neighbours;
mod outages;
mod packed;
mod receipts;
mod response_budget;
pub(crate) mod server;
mod shared_leases;
mod sharing;
mod shortcuts;
mod space;
mod streams;
mod together;
