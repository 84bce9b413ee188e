//! What etcd's clients see at a gateway, through its own HTTP/2 and HTTP/1.1 server.

mod compaction;
mod kube;
mod outages;
pub(crate) mod server;
mod streams;
mod together;
