//! Shows Paxos in the browser: lessons, a cluster to play with, and a live one. And judges the
//! Paxos that students write.
//!
//! The page draws one picture for all: lanes are processes, a colour is a ballot, and an acceptor's
//! lane takes the colour that it has promised. So a refusal is seen. The page holds no Paxos, and
//! sends moves to [`play`], where the roles that ship run: in this process, or in the browser as
//! WebAssembly. Nothing is loaded from other hosts, and the page's files are served as written.

#[cfg(target_family = "wasm")]
pub mod browser;
#[cfg(all(unix, feature = "live"))]
pub mod demo;
#[cfg(not(target_family = "wasm"))]
pub mod judge;
#[cfg(all(unix, feature = "live"))]
pub mod live;
#[cfg(not(target_family = "wasm"))]
pub mod page;
pub mod play;
#[cfg(all(unix, feature = "live"))]
pub mod plot;
#[cfg(not(target_family = "wasm"))]
pub mod server;
pub mod trace;
