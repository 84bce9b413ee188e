//! Backward compatibility: re-exports and forwarding methods that keep the public names of release
//! 15f95a26 compiling. A *released* name or path is one that this release had. No other code in
//! Synod uses them.
//!
//! Some modules still have their released path, but have renamed items. The old names of those
//! items are in an `in_*` module here. For example, `command` re-exports everything in
//! `in_command`.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use bytes::{Bytes, BytesMut};

use crate::backoff::Backoff;
use crate::cluster::Cluster;
use crate::command::{BatchHeader, BatchVersion, Operation, Outcome, Refusal};
use crate::fair_scheduling::CallerId;
use crate::ids::NodeId;
use crate::membership::disk_positions::{DiskPosition, DiskPositions};
use crate::membership::redundancy::SpareDisks;
use crate::membership::roster::{Roster, RosterVersion, Rosters};
use crate::message::{KeyRange, RangePage, RangeQuery, ReadRepliesBuilder, SnapshotChunk};
use crate::metamorphic::{Cap, SmallCaps};
use crate::random::Random;
use crate::rights::{Actor, Rights, RightsChange, RightsError};
use crate::role::{Effects, Persist, Released};
use crate::trace::events::TraceEventKind;
use crate::trace::histogram::DurationHistogram;
use crate::trace::summary::{MessageSummary, Retention};
use crate::transport::keepalive::{Keepalive, KeepaliveAction};
use crate::transport::timeouts::Timeouts;
use crate::tuning::Tuning;
use crate::txn::{BlockView, Comparison, FlatTxn, Txn};
use crate::value::Value;

pub use crate::membership::disk_positions::DiskPosition as DiskAt;
pub use crate::membership::disk_positions::DiskPositions as Positions;

/// The released path of [`crate::trace::summary`].
pub mod brief {
    pub use crate::trace::summary::MessageSummary as Brief;
    pub use crate::trace::summary::Retention as Kept;
    pub use crate::trace::summary::Retention;
    pub use crate::trace::summary::Summarize as Briefed;
    pub use crate::trace::summary::Summarize as Told;
}

/// The released path of [`crate::trace::events`].
pub mod events {
    pub use crate::trace::events::Counters as Counts;
    pub use crate::trace::events::Health;
    pub use crate::trace::events::MAX_EVENTS as MOST_EVENTS;
    pub use crate::trace::events::TraceEvent as Noted;
    pub use crate::trace::events::TraceEvent as Event;
    pub use crate::trace::events::TraceEventKind as What;
    pub use crate::trace::events::TraceMessage as Aside;
    pub use crate::trace::events::TraceReply as Events;
    pub use crate::trace::events::TraceRequest as AskEvents;
}

/// The released path of [`crate::trace::histogram`].
pub mod durations {
    pub use crate::trace::histogram::DurationHistogram as Durations;
}

/// The released path of [`crate::trace::explain`].
pub mod sentences {
    pub use crate::trace::explain::Explanation as Said;
    pub use crate::trace::explain::explain as said;
}

pub mod budget;

/// The released path of [`crate::metamorphic`].
pub mod cap {
    pub use crate::metamorphic::Cap;
    pub use crate::metamorphic::SEED_VARIABLE as VARIABLE;
    pub use crate::metamorphic::SmallCaps as Small;
    pub use crate::metamorphic::SmallCapsGuard as Drawn;
}

/// The released path of [`crate::transport::handshake`].
pub mod hello {
    pub use crate::transport::handshake::CallbackRequest as AskBack;
    pub use crate::transport::handshake::DialAttempt as Call;
    pub use crate::transport::handshake::HandshakeRefusal as Refused;
    pub use crate::transport::handshake::MAX_CALLBACK_DIALS as CALLS;
    pub use crate::transport::handshake::NEW_DISK_ADVICE as NEW_DISK;
    pub use crate::transport::handshake::NodeIdentity as Standing;
    pub use crate::transport::handshake::StopOrder as Stop;
    pub use crate::transport::handshake::{Greeting, Hello, Members, SocketAddr, check, check_reply};
}

/// The released path of [`crate::transport::keepalive`].
pub mod pulse {
    pub use crate::transport::keepalive::Keepalive as Pulse;
    pub use crate::transport::keepalive::KeepaliveAction as Beat;
}

/// The released path of [`crate::transport::timeouts`].
pub mod times {
    pub use crate::transport::timeouts::RoundTrips;
    pub use crate::transport::timeouts::Timeouts as Times;
}

/// The released path of [`crate::membership::roster`].
pub mod roster {
    pub use crate::membership::roster::RosterVersion as Newness;
    pub use crate::membership::roster::RosterVersion as Known;
    pub use crate::membership::roster::{Roster, Rosters, Voter};
}

/// The released path of [`crate::membership::disk_positions`].
pub mod positions {
    pub use crate::membership::disk_positions::DiskPosition as DiskAt;
    pub use crate::membership::disk_positions::DiskPositions as Positions;
    pub use crate::membership::disk_positions::POSITION_STEP;
}

/// The released path of [`crate::membership::redundancy`].
pub mod spare {
    pub use crate::membership::redundancy::CAUGHT_UP_SLOTS as ABOUT_NOW;
    pub use crate::membership::redundancy::SpareDisks;
}

pub(crate) mod in_cluster {
    pub use crate::cluster::is_loopback as is_own_host;
}

pub(crate) mod in_command {
    pub use crate::command::BatchHeader as Heading;
    pub use crate::command::BatchVersion as Rules;
    pub use crate::command::KeyMetadata as Stamp;
    pub use crate::command::decode_lease_ids as leases_in;
    pub use crate::command::encode_lease_ids as lease_bytes;
    pub use crate::command::sign_batch as signed;
    pub use crate::command::split_batch as pieces;
}

pub(crate) mod in_message {
    pub use crate::message::HistoryReply as Recalled;
    pub use crate::message::HistoryRequest as Recall;
    pub use crate::message::KeyRange as Keys;
    pub use crate::message::KeyValue as Found;
    pub use crate::message::LeaseInfo as Granted;
    pub use crate::message::LegacyFormation as Founding;
    pub use crate::message::ProposeRefusal as NotTaken;
    pub use crate::message::QueryKind as Want;
    pub use crate::message::QueryReply as Shown;
    pub use crate::message::QueryReply as Seen;
    pub use crate::message::QueryResult as Sight;
    pub use crate::message::RangePage as Part;
    pub use crate::message::RangeQuery as Query;
    pub use crate::message::RangeQuery as Look;
    pub use crate::message::ReconfigProgress as Progress;
    pub use crate::message::ReconfigReply as Change;
    pub use crate::message::ReconfigRequest as Wish;
    pub use crate::message::SizeQuota as Total;
    pub use crate::message::SnapshotProgress as Transfer;
    pub use crate::message::StateHashes as Chains;
    pub use crate::message::StreamMode as Wants;
    pub use crate::message::WatchCursor as Place;
    pub use crate::message::WatchEvent as Event;
    pub use crate::message::WatchRequest as Watch;
}

pub(crate) mod in_rights {
    pub use crate::rights::RightsChange as Change;
    pub use crate::rights::RightsError as Unfit;
}

pub(crate) mod in_role {
    use crate::role::{Effects, Persist, Released, Role, step_all};

    pub use crate::role::ProtocolViolation as Misdirected;
    pub use crate::role::TimerCommand as TimerOrder;
    pub use step as turn;

    /// Runs one event-loop step of a role without a daemon: calls `handle_events` and the role's
    /// `end_of_batch`, and then releases the effects. It drops control messages and named timers,
    /// as [`Effects::release`] does.
    pub fn step<R: Role, P: Persist<R::Record>>(
        role: &mut R,
        disk: &mut P,
        handle_events: impl FnOnce(&mut R, &mut Effects<R::Record, R::Timer>),
    ) -> Result<Released<R::Timer>, P::Error> {
        step_all(role, disk, handle_events).map(|(released, _dropped)| released)
    }
}

impl<R, T> Effects<R, T> {
    /// Like [`Effects::release_all`], but drops control messages and named timers. As a result,
    /// leaders can't transfer leadership, learners can't act as relays, and acceptors don't retry
    /// the votes that are waiting for disk space.
    pub fn release<P: Persist<R>>(self, persist: &mut P) -> Result<Released<T>, P::Error> {
        self.release_all(persist).map(|(released, _dropped)| released)
    }
}

pub(crate) mod in_txn {
    pub use crate::txn::BlockView as Lists;
    pub use crate::txn::Comparison as Is;
    pub use crate::txn::FlatTxn as Program;
    pub use crate::txn::MAX_LIST_LEN_V1 as MOST_IN_LIST;
    pub use crate::txn::MAX_TXN_DEPTH as DEEPEST;
    pub use crate::txn::MAX_TXN_OPS as MOST_LATER;
    pub use crate::txn::MAX_TXN_OPS_V1 as MOST;
    pub use crate::txn::Predicate as Test;
    pub use crate::txn::StepResult as Done;
}

pub(crate) mod in_wire {
    pub use crate::wire::PING as QUESTION;
    pub use crate::wire::PONG as ANSWER;
    pub use crate::wire::SUPPORTED_VERSIONS as SPOKEN;
    pub use crate::wire::decode_opaque as decode_place;
    pub use crate::wire::decode_trace as decode_aside;
    pub use crate::wire::encode_opaque as encode_place;
    pub use crate::wire::encode_trace as encode_aside;
}

impl MessageSummary {
    /// The released name of [`MessageSummary::retention`].
    #[inline]
    pub fn kept(&self) -> Retention {
        self.retention()
    }

    /// The released name of [`MessageSummary::coalesce`].
    #[inline]
    pub fn join(&mut self, next: &MessageSummary) -> bool {
        self.coalesce(next)
    }
}

impl TraceEventKind {
    /// The released name of [`TraceEventKind::summary`].
    #[inline]
    pub fn brief(&self) -> Option<&MessageSummary> {
        self.summary()
    }
}

impl DurationHistogram {
    /// The released name of [`DurationHistogram::record`].
    #[inline]
    pub fn note(&mut self, us: u64) {
        self.record(us)
    }

    /// The released name of [`DurationHistogram::quantile_us`].
    #[inline]
    pub fn within_us(&self, share: f64) -> Option<u64> {
        self.quantile_us(share)
    }

    /// The released name of [`DurationHistogram::cumulative_buckets`].
    #[inline]
    pub fn by_doubling(&self) -> impl Iterator<Item = (u64, u64)> {
        self.cumulative_buckets()
    }
}

impl CallerId {
    /// The released name of [`CallerId::of_actor`].
    #[inline]
    pub fn of(actor: Actor<&str>) -> CallerId {
        CallerId::of_actor(actor)
    }

    /// The released name of [`CallerId::of_address`].
    #[inline]
    pub fn at(address: IpAddr) -> CallerId {
        CallerId::of_address(address)
    }
}

impl<T: Copy + TryFrom<u64> + TryInto<u64>> Cap<T> {
    /// The released name of [`Cap::size`].
    #[inline]
    pub const fn part(usual: T, small: std::ops::RangeInclusive<u64>) -> Cap<T> {
        Cap::size(usual, small)
    }

    /// The released name of [`Cap::limit`].
    #[inline]
    pub const fn rule(usual: T, small: std::ops::RangeInclusive<u64>) -> Cap<T> {
        Cap::limit(usual, small)
    }
}

impl SmallCaps {
    /// The released name of [`SmallCaps::current`].
    #[inline]
    pub fn here() -> Option<SmallCaps> {
        SmallCaps::current()
    }
}

impl Keepalive {
    /// The released name of [`Keepalive::on_connected`].
    #[inline]
    pub fn connected(&mut self) {
        self.on_connected()
    }

    /// The released name of [`Keepalive::poll`].
    #[inline]
    pub fn beat(&mut self, now: Duration) -> KeepaliveAction {
        self.poll(now)
    }

    /// The released name of [`Keepalive::next_poll`].
    #[inline]
    pub fn next_beat(&self) -> Duration {
        self.next_poll()
    }

    /// The released name of [`Keepalive::on_pong`].
    #[inline]
    pub fn answered(&mut self, now: Duration) {
        self.on_pong(now)
    }

    /// The released name of [`Keepalive::round_trip_time`].
    #[inline]
    pub fn answer_time(&self) -> Option<Duration> {
        self.round_trip_time()
    }
}

impl Timeouts {
    /// The released name of [`Timeouts::window_factor`].
    #[inline]
    pub fn stretch(&self) -> u64 {
        self.window_factor()
    }
}

impl Roster {
    /// The released name of [`Roster::validation_error`].
    #[inline]
    pub fn fault(&self) -> Option<&'static str> {
        self.validation_error()
    }

    /// The released name of [`Roster::contains`].
    #[inline]
    pub fn has(&self, node: impl Into<NodeId>) -> bool {
        self.contains(node)
    }
}

impl Rosters {
    /// The released name of [`Rosters::version`].
    #[inline]
    pub fn known(&self) -> RosterVersion {
        self.version()
    }

    /// The released name of [`Rosters::if_newer_than`].
    #[inline]
    pub fn news_for(&self, known: RosterVersion) -> Option<Box<Rosters>> {
        self.if_newer_than(known)
    }

    /// The released name of [`Rosters::merge`].
    #[inline]
    pub fn learn(&mut self, told: &Rosters) -> bool {
        self.merge(told)
    }
}

impl DiskPositions {
    /// The released name of [`DiskPositions::record`].
    #[inline]
    pub fn reached(&mut self, disk: DiskPosition) -> bool {
        self.record(disk)
    }

    /// The released name of [`DiskPositions::advances_in`].
    #[inline]
    #[must_use]
    pub fn raised_by(&self, told: &DiskPositions) -> DiskPositions {
        self.advances_in(told)
    }

    /// The released name of [`DiskPositions::retain_members`].
    #[inline]
    pub fn keep_members(&mut self, rosters: &Rosters) {
        self.retain_members(rosters)
    }

    /// The released name of [`DiskPositions::rolled_back_from`].
    #[inline]
    pub fn went_back(&self, disk: DiskPosition) -> Option<u64> {
        self.rolled_back_from(disk)
    }
}

impl SpareDisks {
    /// The released name of [`SpareDisks::describe`].
    #[inline]
    pub fn among(self, learners: usize) -> String {
        self.describe(learners)
    }
}

impl Cluster {
    /// The released name of [`Cluster::with_rosters`].
    #[inline]
    #[must_use]
    pub fn with(&self, rosters: &Rosters, other: Option<&Roster>) -> Cluster {
        self.with_rosters(rosters, other)
    }

    /// The released name of [`Cluster::resolve_tls_paths`].
    #[inline]
    #[must_use]
    pub fn beside(self, file: &Path) -> Cluster {
        self.resolve_tls_paths(file)
    }

    /// The released name of [`Cluster::remote_node`].
    #[inline]
    pub fn on_another_host(&self) -> Option<(NodeId, &str)> {
        self.remote_node()
    }
}

impl BatchVersion {
    /// The released name of [`BatchVersion::V1`].
    pub const FIRST: BatchVersion = BatchVersion::V1;

    /// The released name of [`BatchVersion::V2`].
    pub const SECOND: BatchVersion = BatchVersion::V2;

    /// The released name of [`BatchVersion::V3`].
    pub const THIRD: BatchVersion = BatchVersion::V3;
}

impl BatchHeader {
    /// The released name of [`BatchHeader::parse`].
    #[inline]
    pub fn of(batch: &[u8]) -> Option<BatchHeader> {
        BatchHeader::parse(batch)
    }

    /// The released name of [`BatchHeader::prepend_to`].
    #[inline]
    pub fn before(self, batches: &[Value], buffer: &mut BytesMut) -> Value {
        self.prepend_to(batches, buffer)
    }
}

impl<'a> Operation<&'a [u8]> {
    /// The released name of [`Operation::key_and_value`].
    #[inline]
    pub fn content(self) -> Option<(&'a [u8], &'a [u8])> {
        self.key_and_value()
    }

    /// The released name of [`Operation::is_supported_at`].
    #[inline]
    pub fn is_in(&self, rules: BatchVersion) -> bool {
        self.is_supported_at(rules)
    }

    /// The released name of [`Operation::matches_outcome`].
    #[inline]
    pub fn ends_as(self, outcome: Outcome) -> bool {
        self.matches_outcome(outcome)
    }
}

impl Refusal {
    /// The released name of [`Refusal::MEMORY_QUOTA_EXCEEDED`].
    pub const TOO_MUCH_HELD: Refusal = Refusal::MEMORY_QUOTA_EXCEEDED;

    /// The released name of [`Refusal::is_cached`].
    #[inline]
    pub fn is_kept(self) -> bool {
        self.is_cached()
    }
}

impl KeyRange {
    /// The released name of [`KeyRange::common_prefix`].
    #[inline]
    pub fn stem(&self) -> Bytes {
        self.common_prefix()
    }
}

impl RangeQuery {
    /// The released name of [`RangeQuery::next_page`].
    #[inline]
    pub fn go_on(&mut self, part: &RangePage) -> bool {
        self.next_page(part)
    }
}

impl SnapshotChunk {
    /// The released name of [`SnapshotChunk::is_intact`].
    #[inline]
    pub fn is_sound(&self) -> bool {
        self.is_intact()
    }
}

impl ReadRepliesBuilder {
    /// The released name of [`ReadRepliesBuilder::reserve`].
    #[inline]
    pub fn expect(&mut self, replies: usize) {
        self.reserve(replies)
    }
}

impl Rights {
    /// The released name of [`Rights::apply`].
    #[inline]
    pub fn change(&mut self, change: RightsChange) -> Result<(), RightsError> {
        self.apply(change)
    }

    /// The released name of [`Rights::visible_to`].
    #[inline]
    #[must_use]
    pub fn told_to(&self, actor: &Actor) -> Rights {
        self.visible_to(actor)
    }
}

impl Tuning {
    /// The released name of [`Tuning::thrifty_flush_bytes`].
    #[inline]
    pub fn late_bytes(&self) -> u64 {
        self.thrifty_flush_bytes()
    }
}

impl Comparison {
    /// The released name of [`Comparison::evaluate`].
    #[inline]
    pub fn so<T: Ord + ?Sized>(self, ours: &T, theirs: &T) -> bool {
        self.evaluate(ours, theirs)
    }
}

impl Txn {
    /// The released name of [`Txn::encode`].
    #[inline]
    pub fn body(self) -> Bytes {
        self.encode()
    }

    /// The released name of [`Txn::flatten`].
    #[inline]
    pub fn flat(self) -> FlatTxn<Bytes> {
        self.flatten()
    }
}

impl<B> FlatTxn<B> {
    /// The released name of [`FlatTxn::block_views_v1`].
    #[inline]
    pub fn lists(&self) -> Option<Vec<BlockView<'_, B>>> {
        self.block_views_v1()
    }

    /// The released name of [`FlatTxn::block_views`].
    #[inline]
    pub fn lists_under(&self, rules: BatchVersion) -> Option<Vec<BlockView<'_, B>>> {
        self.block_views(rules)
    }
}

impl Random {
    /// The released name of [`Random::jitter`].
    #[inline]
    pub fn around(&mut self, delay: Duration) -> Duration {
        self.jitter(delay)
    }

    /// The released form of [`Backoff::jittered`].
    #[inline]
    pub fn backoff(&mut self, least: Duration, most: Duration, fails: u32) -> Duration {
        Backoff::new(least, most).jittered(fails, self)
    }
}
