//! Backward compatibility: keeps the old names of public items that were renamed after the release
//! at commit 15f95a26. Each is a re-export or a forwarding method. No other code in Synod uses
//! these names.

use std::io;

use synod_protocol::trace::events::TraceMessage;
use synod_protocol::transport::handshake::{Greeting, Hello};
use synod_protocol::{Cluster, NodeId};
use tokio::net::{TcpListener, TcpStream};

use crate::{Link, LinkError, Listener, Outbox, PendingLink};

pub use crate::discovery::dial_member as reach;
pub use crate::discovery::discover_members as present;
pub use crate::discovery::locate_members as locate;
pub use crate::handshake::Inbound as Arrival;
pub use crate::handshake::PendingLink as Caller;
pub use crate::handshake::accept_gateway_client as serve;
pub use crate::handshake::accept_inbound as arrive;
pub use crate::handshake::call_back as ask_back;
pub use crate::handshake::fetch_members as members;
pub use crate::handshake::send_greeting as call;
pub use crate::handshake::send_stop as stop;
pub use crate::handshake::with_timeout as within;
pub use crate::listener::Listener as Port;
pub use crate::tls::CA_FILE as AUTHORITY;
pub use crate::tls::CredentialsError as KeysError;
pub use crate::tls::certificate_expiry as certified_until;
pub use crate::tls::check_gateway_credentials as check_gateway_keys;

/// The old name of the module [`crate::inspect`].
pub mod examine {
    pub use crate::tls::inspect::is_valid_name as is_name;
    pub use crate::tls::inspect::names_and_expiry as names_and_end;
    pub use crate::tls::inspect::share_no_ca as are_strangers;
    pub use crate::tls::inspect::verify;
}

impl PendingLink {
    /// The released name of [`PendingLink::accept`].
    #[inline]
    pub async fn hear(
        cluster: &Cluster,
        own: NodeId,
        stream: TcpStream,
    ) -> Result<(Greeting, PendingLink), LinkError> {
        PendingLink::accept(cluster, own, stream).await
    }

    /// The released name of [`PendingLink::accept_hello`].
    #[inline]
    pub async fn welcome(self, theirs: Hello, ours: Hello) -> Result<Link, LinkError> {
        self.accept_hello(theirs, ours).await
    }
}

impl Listener {
    /// The released name of [`Listener::bind`].
    #[inline]
    pub async fn open(address: &str) -> io::Result<Listener> {
        Listener::bind(address).await
    }

    /// The released name of [`Listener::from_listener`].
    #[inline]
    pub fn of(listener: TcpListener) -> io::Result<Listener> {
        Listener::from_listener(listener)
    }
}

impl Outbox {
    /// The released name of [`Outbox::push_ping`].
    #[inline]
    pub fn ask(&mut self) {
        self.push_ping()
    }

    /// The released name of [`Outbox::push_pong`].
    #[inline]
    pub fn answer(&mut self) {
        self.push_pong()
    }

    /// The released name of [`Outbox::push_trace`].
    #[inline]
    pub fn push_aside(&mut self, aside: &TraceMessage) {
        self.push_trace(aside)
    }
}
