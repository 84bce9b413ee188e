//! Backward compatibility with release 0.1.0: aliases that keep the original names of renamed types
//! and methods working.

use std::time::Duration;

use synod_protocol::NodeId;
use synod_protocol::message::{KeyValue, WatchCursor, WatchEvent};
use synod_protocol::rights::Secret;

use crate::auth::Password;
use crate::client::Client;
use crate::lease::Lease;
use crate::outcome::CallError;
use crate::recipes::{Observer, WaitQueue};
use crate::session::{QueryRequest, Session};
use crate::watch::Watch;

pub use crate::outcome::CallResult as Ended;
pub use crate::outcome::ReadResult as Known;
pub use crate::outcome::Response as Told;
pub use crate::recipes::Ticket as Turn;
pub use crate::recipes::WaitQueue as Line;
pub use synod_protocol::command::KeyMetadata as Stamp;
pub use synod_protocol::message::KeyRange as Keys;
pub use synod_protocol::message::KeyValue as Found;
pub use synod_protocol::message::LeaseInfo as Granted;
pub use synod_protocol::message::RangePage as Part;
pub use synod_protocol::message::WatchCursor as Place;
pub use synod_protocol::message::WatchEvent as Event;

/// Re-exported by [`crate::session`].
pub(crate) mod in_session {
    pub use crate::session::QueryRequest as Question;
}

impl Client {
    /// Another name for [`Client::wait_queue`], which has an [example](Client::wait_queue).
    #[inline]
    pub fn line(&self, name: impl AsRef<[u8]>) -> WaitQueue {
        self.wait_queue(name)
    }
}

impl Lease {
    /// Another name for [`Lease::remaining`].
    #[inline]
    pub fn left(&self) -> Duration {
        self.remaining()
    }
}

impl Observer {
    /// Another name for [`Observer::next_ticket`].
    #[inline]
    pub async fn next_place(&mut self) -> Result<KeyValue, CallError> {
        self.next_ticket().await
    }
}

impl Password {
    /// Another name for [`Password::verify`].
    #[inline]
    pub fn fits(&self, hashed: Option<&Secret>) -> bool {
        self.verify(hashed)
    }
}

impl Watch {
    /// Another name for [`Watch::next_batch`].
    #[inline]
    pub async fn some(&mut self, at_once: bool) -> Result<Vec<WatchEvent>, CallError> {
        self.next_batch(at_once).await
    }

    /// Another name for [`Watch::cursor`].
    #[inline]
    pub fn place(&self) -> Option<WatchCursor> {
        self.cursor()
    }
}

impl<T> Session<T> {
    /// Another name for [`Session::query`].
    #[inline]
    pub fn ask(&mut self, reply_to: T, request: QueryRequest, deadline: Duration) {
        self.query(reply_to, request, deadline);
    }

    /// Another name for [`Session::write_credit`].
    #[inline]
    pub fn room(&self) -> u64 {
        self.write_credit()
    }

    /// Another name for [`Session::on_keepalive_reply`].
    #[inline]
    pub fn on_answer(&mut self, node: NodeId, now: Duration) {
        self.on_keepalive_reply(node, now);
    }

    /// Another name for [`Session::cancel_watches`].
    #[inline]
    pub fn forget(&mut self, is_abandoned: impl Fn(&T) -> bool) {
        self.cancel_watches(is_abandoned);
    }
}
