//! The rules of a connection, without its I/O: the handshake, keepalive pings, the timeouts that
//! derive from measured round trips, and the transfers that suspend them.

pub mod handshake;
pub mod keepalive;
pub mod timeouts;
pub mod transfer;
