//! Backward compatibility: keeps the old names of public items that were renamed after the release
//! at commit 15f95a26. Each is a re-export or a forwarding method. No other code in Synod uses
//! these names.

use std::time::Duration;

use synod_protocol::role::{Persist, Role};
use synod_protocol::transport::handshake::{Hello, Members, NodeIdentity};
use synod_protocol::{Control, NodeId};

use crate::{
    Batch, ConnectionId, ErrorCounters, HostCommand, HostEvent, Maintenance, Network, Process,
    RateLimitedCounter, StepOutput,
};

pub use crate::error_counters::ErrorCounters as Complaints;
pub use crate::error_counters::RateLimitedCounter as Sparse;
pub use crate::host::HostCommand as Order;
pub use crate::host::HostEvent as Event;
pub use crate::host::StepOutput as Done;
pub use crate::maintenance::Maintenance as Upkeep;

impl<R: Role> Process<R> {
    /// The released name of [`Process::step`].
    #[inline]
    pub fn turn<D: Persist<R::Record>>(
        &mut self,
        now: Duration,
        arrived: impl IntoIterator<Item = HostEvent<R::Message>>,
        disk: &mut D,
        clock: impl Fn() -> Duration,
    ) -> Result<StepOutput, D::Error> {
        self.step(now, arrived, disk, clock)
    }

    /// The released name of [`Process::handle_event`].
    #[inline]
    pub fn take_in(&mut self, now: Duration, event: HostEvent<R::Message>, batch: &mut Batch<R>) {
        self.handle_event(now, event, batch)
    }

    /// The earlier name of [`Process::handle_control`].
    #[inline]
    pub fn take_control(
        &mut self,
        now: Duration,
        connection: ConnectionId,
        control: Control,
        batch: &mut Batch<R>,
    ) {
        self.handle_control(now, connection, control, batch)
    }

    /// The released name of [`Process::commands`].
    #[inline]
    pub fn orders(&mut self) -> impl Iterator<Item = HostCommand> {
        self.commands()
    }

    /// The released name of [`Process::maintain`].
    #[inline]
    pub fn upkeep<D: Maintenance<R>>(&mut self, now: Duration, disk: &mut D) -> Result<(), D::Error> {
        self.maintain(now, disk)
    }
}

impl Network {
    /// The released name of [`Network::learn_members`].
    #[inline]
    pub fn consider(&mut self, now: Duration, told: &Members) -> bool {
        self.learn_members(now, told)
    }

    /// The released name of [`Network::outbound_hello`].
    #[inline]
    pub fn hello_of_call(&mut self, to: NodeId) -> Hello {
        self.outbound_hello(to)
    }

    /// The released name of [`Network::round_trip_time`].
    #[inline]
    pub fn answer_time(&self, node: NodeId) -> Option<Duration> {
        self.round_trip_time(node)
    }

    /// The released name of [`Network::identity`].
    #[inline]
    pub fn standing(&self) -> NodeIdentity {
        self.identity()
    }
}

impl ConnectionId {
    /// The released name of [`ConnectionId::inbound`].
    #[inline]
    pub fn of_caller(number: u64) -> ConnectionId {
        ConnectionId::inbound(number)
    }
}

impl ErrorCounters {
    /// The released name of [`ErrorCounters::record_refusal`].
    #[inline]
    pub fn note_refused(&mut self, now: Duration, why: &str) {
        self.record_refusal(now, why)
    }
}

impl RateLimitedCounter {
    /// The released name of [`RateLimitedCounter::record`].
    #[inline]
    pub fn note(&mut self, now: Duration) -> Option<u64> {
        self.record(now)
    }
}
