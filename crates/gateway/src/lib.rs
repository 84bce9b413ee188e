//! A gateway that serves etcd's v3 API, as a client of a Synod cluster.
//!
//! It is stateless, so any number of gateways may run, anywhere, and a client may switch between
//! them at any time. It caches no keys and makes no decisions about rights: the cluster does that.
//! [`Server`] owns the ports and the threads, and [`import`] copies from an etcd.
//!
//! The modules form layers, and each uses only those in its own row and below:
//!
//! | layer | modules |
//! |---|---|
//! | the gateway's part in a server, and in a member in etcd's place | `composition`, `like_etcd` |
//! | ports, HTTP, JSON, routing | `server` |
//! | etcd's services | `kv`, `watch`, `lease`, `lock`, `election`, `auth`, `cluster`, `maintenance` |
//! | one call | `grpc`, `context`, `metrics`, `list_keeper` |
//! | state that calls share | `authentication`, `membership`, `limits`, `shared_watch`, `count_cache`, `origin` |
//! | etcd's vocabulary | [`api`], `convert`, `error`, `version`, [`settings`] |

pub mod api;
mod audit;
mod auth;
mod authentication;
mod cluster;
pub mod composition;
mod context;
mod convert;
mod count_cache;
mod election;
mod error;
pub mod etcd_client;
mod grpc;
pub mod import;
mod kv;
mod lease;
pub mod like_etcd;
mod limits;
mod list_keeper;
mod lock;
mod maintenance;
mod membership;
mod metrics;
mod origin;
mod read_progress;
mod server;
pub mod settings;
mod shared_watch;
mod slow_requests;
mod util;
mod version;
mod watch;

pub use server::authority::filter_authorities;
pub use server::bare::serve_bare;
pub use server::{ListenConfig, Server, ready_message};
pub use version::VERSION;
