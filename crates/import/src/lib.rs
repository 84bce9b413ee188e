//! Copies a running etcd into Synod, follows its changes, and compares the two. `synod-gateway
//! import` and `synod-gateway compare` run it. Tests and benchmarks also use its [`etcd_client`].

pub mod etcd_client;
mod import;

pub use import::{Import, ImportOptions, compare};
