//! A gateway that serves etcd's v3 API, as a client of a Synod cluster.
//!
//! It is stateless, so any number of gateways may run, anywhere, and a client may switch between
//! them at any time. It caches no keys and makes no decisions about rights: the cluster does that.
//! [`Server`] owns the ports and the threads. The program `synod-gateway` runs it alone, and
//! `synod-server` beside a host's roles.
//!
//! The modules form layers, and each uses only those in its own row and below:
//!
//! | layer | modules |
//! |---|---|
//! | ports, HTTP, JSON, routing | `server` |
//! | etcd's services | `kv`, `watch`, `lease`, `lock`, `election`, `auth`, `cluster`, `maintenance` |
//! | one call | `grpc`, `context`, `metrics`, `list_keeper` |
//! | state that calls share | `authentication`, `membership`, `limits`, `shared_watch`, `count_cache`, `origin` |
//! | the member's own state | [`member_list`], [`local_roles`] |
//! | etcd's vocabulary | [`api`], [`convert`], `error`, `version`, [`settings`], [`syntax`] |

pub mod api;
mod audit;
mod auth;
mod authentication;
mod cluster;
mod context;
pub mod convert;
mod count_cache;
mod election;
mod error;
mod grpc;
mod kv;
mod lease;
mod limits;
mod list_keeper;
pub mod local_roles;
mod lock;
mod maintenance;
pub mod member_list;
mod membership;
mod metrics;
mod origin;
mod read_progress;
mod server;
pub mod settings;
mod shared_watch;
mod slow_requests;
pub mod syntax;
mod util;
mod version;
mod watch;

pub use authentication::{TokenConfig, TokenPolicy};
pub use membership::discover_etcd_cluster_id;
pub use membership::signing_keys::lasting_key;
pub use server::authority::filter_authorities;
pub use server::bare::serve_bare;
pub use server::http2::max_calls;
pub use server::rules::{IDLE_TIMEOUT, PortRules, SubjectCounts};
pub use server::starting::StartingProbes;
pub use server::{Beside, ListenConfig, Server, ready_message};
pub use util::HostExecutor;
pub use version::VERSION;
