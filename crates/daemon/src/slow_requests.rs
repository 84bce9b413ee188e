//! Times the requests that a learner gets from Synod's own clients, for the slow request log. Roles
//! have no clock, so the event loop passes all inbound and outbound messages to this module.
//!
//! A read is timed from its arrival to its reply, and a list from its first page to its last.
//!
//! The learner can't time a write in that way, because writes go directly to the leader. Instead,
//! the client times its writes, and reports those that take at least `REPORTED_AFTER` to the
//! learner. Faster writes, and those of old clients that send no reports, are timed from the moment
//! at which the leader proposed their slot.
//!
//! Watches aren't timed. Waiting for a lock uses a watch, so it isn't timed either. Gateways time
//! the requests of etcd clients themselves.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use synod_console::request_log::{Finished, SlowLog};
use synod_link::host;
use synod_process::{ConnectionId, HostEvent};
use synod_protocol::command::{BatchHeader, Command, Opened, Reply, commands};
use synod_protocol::message::{
    HistoryReply, HistoryRequest, KeyValue, Message, QueryKind, QueryReply, QueryResult, RangeQuery,
    ToClient, ToLearner,
};
use synod_protocol::request_log::{LoggedKeys, REPORTED_AFTER, SlowWrite};
use synod_protocol::transport::handshake::{Greeting, Hello};
use synod_protocol::txn::StepResult;
use synod_protocol::{ClientId, Control, NodeId, Slot, Value, wire};

/// The number of concurrent gets that are timed for each client. This limit and `MAX_QUERIES` bound
/// the memory use (invariant I14 of the specification).
const MAX_GETS: usize = 256;
const MAX_QUERIES: usize = 32;
/// A request without any message for this long counts as abandoned.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The placeholder id for a history request, which has no id of its own.
const HISTORY_ID: u64 = u64::MAX;

/// The state of each client of a learner. The map is empty in other roles, and if the slow request
/// log is disabled.
#[derive(Default)]
pub(crate) struct SlowRequests(BTreeMap<ClientId, Box<Client>>);

struct Client {
    log: &'static SlowLog,
    connection: ConnectionId,
    connected_at: Duration,
    address: IpAddr,
    /// The user named in the client's certificate, or an empty string.
    user: String,
    /// The gets in progress, ordered by id.
    gets: VecDeque<Get>,
    queries: Vec<Query>,
    /// The size of each transaction's read results, by the transaction's sequence number. The
    /// learner sends these results ahead of the transaction's reply, so the size is kept until that
    /// reply.
    result_bytes: BTreeMap<u64, u64>,
    /// The last slot for which the client has received a reply. When the client retries a write, it
    /// gets the old reply again, and this slot number keeps the write from being logged twice.
    replied: Slot,
    /// The latest slow transactions that the client hasn't reported yet, each with the size of its
    /// results. A report doesn't include that size, so it is looked up here.
    unreported: VecDeque<(SlowWrite, u64)>,
}

struct Get {
    id: u64,
    began: Duration,
    keys: Option<Box<LoggedKeys>>,
}

struct Query {
    operation: &'static str,
    keys: Option<LoggedKeys>,
    /// The id and the limit of the request for the latest page.
    id: u64,
    limit: u64,
    /// Identifies the request for the next page, by a hash of its revision and first key. `None`
    /// except between two pages.
    next_page: Option<u128>,
    began: Duration,
    /// The time of the query's latest request or reply.
    active_at: Duration,
    bytes: u64,
}

impl SlowRequests {
    pub(crate) fn on_greeted(
        &mut self,
        now: Duration,
        connection: ConnectionId,
        from: Option<SocketAddr>,
        greeting: &Greeting,
    ) {
        // A server's connections to itself have port 0, and aren't timed.
        if let Greeting::Hello(Hello { from: NodeId::Client(id), to: NodeId::Learner(_), .. }) = greeting
            && let Some(from) = from.filter(|from| from.port() != 0)
            && let Some(log) = SlowLog::get()
        {
            self.0.insert(*id, Client::new(log, now, connection, from.ip()).into());
        }
    }

    /// Notes the user that the transport has found in a certificate.
    pub(crate) fn on_event<M: Any>(&mut self, event: &HostEvent<M>) {
        if let HostEvent::Message { connection, message } = event
            && let Some(ToLearner::ActsFor(actor)) = (message as &dyn Any).downcast_ref()
            && let Some(client) = self.0.values_mut().find(|client| client.connection == *connection)
        {
            client.user = actor.borrowed().name().into();
        }
    }

    /// Stops timing a gateway's connection, because the gateway times its requests itself. A
    /// gateway identifies itself by sending `SerializableReads`. A connection whose certificate
    /// names a user is still timed, so that a user can't escape the log by posing as a gateway.
    pub(crate) fn on_control(&mut self, from: NodeId, control: &Control) {
        if let (NodeId::Client(id), Control::SerializableReads) = (from, control)
            && self.0.get(&id).is_some_and(|client| client.user.is_empty())
        {
            self.0.remove(&id);
        }
    }

    pub(crate) fn on_report(&mut self, from: NodeId, write: &SlowWrite) {
        let Some(client) = self.client(from) else { return };
        let index =
            client.unreported.iter().position(|(it, _)| it.kind == write.kind && it.keys == write.keys);
        let bytes = index.and_then(|index| client.unreported.remove(index)).map_or(0, |(_, bytes)| bytes);
        client.finish_write(write, bytes, Duration::from_millis(write.duration_ms));
    }

    #[inline]
    pub(crate) fn on_received(&mut self, now: Duration, from: NodeId, message: &impl Any) {
        if let Some(request) = (message as &dyn Any).downcast_ref()
            && let Some(client) = self.client(from)
        {
            client.on_request(now, request);
        }
    }

    /// Handles the messages that the role sends. `applied` returns the value of a recently applied
    /// slot.
    #[inline]
    pub(crate) fn on_sent<'a>(
        &mut self,
        now: Duration,
        messages: &[(NodeId, Message)],
        applied: impl Fn(Slot) -> Option<&'a Value>,
    ) {
        if self.0.is_empty() {
            return;
        }

        let mut wall_time = None;
        let mut with_age = |slot| {
            let value = applied(slot)?;
            let header = BatchHeader::parse(value.bytes()).filter(|header| header.time_us > 0)?;
            let wall_time = wall_time.get_or_insert_with(host::unix_time);
            Some((value, wall_time.saturating_sub(Duration::from_micros(header.time_us))))
        };
        for (to, message) in messages {
            if let (Message::Client(reply), Some(client)) = (message, self.client(*to)) {
                client.on_reply(now, reply, &mut with_age);
            }
        }
    }

    /// Ends the requests of a client that has lost or replaced its connection.
    pub(crate) fn on_link_changed(&mut self, now: Duration, node: NodeId) {
        self.client(node).into_iter().for_each(|client| client.abandon(now, Duration::ZERO));
    }

    pub(crate) fn on_tick(&mut self, now: Duration, is_connected: impl Fn(NodeId) -> bool) {
        self.0.retain(|id, client| {
            client.abandon(now, IDLE_TIMEOUT);
            is_connected((*id).into()) || now < client.connected_at + IDLE_TIMEOUT
        });
    }

    #[inline]
    fn client(&mut self, node: NodeId) -> Option<&mut Client> {
        let NodeId::Client(id) = node else { return None };
        self.0.get_mut(&id).map(Box::as_mut)
    }
}

impl Client {
    fn new(log: &'static SlowLog, now: Duration, connection: ConnectionId, address: IpAddr) -> Client {
        Client {
            log,
            connection,
            connected_at: now,
            address,
            user: String::new(),
            gets: VecDeque::new(),
            queries: Vec::new(),
            result_bytes: BTreeMap::new(),
            replied: Slot::ZERO,
            unreported: VecDeque::new(),
        }
    }

    fn on_request(&mut self, now: Duration, request: &ToLearner) {
        match request {
            ToLearner::Read(reads) => {
                for read in reads.iter().take(MAX_GETS - self.gets.len()) {
                    if self.gets.back().is_none_or(|last| last.id < read.id) {
                        let keys = self.log.has_keys().then(|| LoggedKeys::one(read.key).into());
                        self.gets.push_back(Get { id: read.id, began: now, keys });
                    }
                }
            }
            ToLearner::Look(query) => self.on_query(now, query),
            ToLearner::Recall(HistoryRequest::Key { key, .. }) => {
                self.begin_query(
                    now,
                    "history",
                    HISTORY_ID,
                    0,
                    self.log.has_keys().then(|| LoggedKeys::one(key)),
                );
            }
            _ => {}
        }
    }

    fn on_query(&mut self, now: Duration, query: &RangeQuery) {
        let operation = match query.want {
            QueryKind::Rights => "auth_list",
            // A query with a limit of 0 or an empty range comes from the client library itself, for
            // example while a watch waits. It isn't a user's request, so it isn't timed.
            _ if query.limit == 0 || query.keys.is_empty() => return,
            QueryKind::Leases => "lease_list",
            QueryKind::Count => "count",
            _ => "list",
        };

        // Check whether this request continues a known query. It does if it is a retry, which has
        // the same id, or if it asks for the page that follows the query's previous page.
        let page = query.revision.map(|revision| wire::hash_of(&(revision, &query.keys.first)));
        let is_continued =
            |known: &&mut Query| known.id == query.id || page.is_some() && known.next_page == page;
        if let Some(known) = self.queries.iter_mut().rev().find(is_continued) {
            known.id = query.id;
            known.limit = query.limit;
            known.next_page = None;
            known.active_at = now;
            return;
        }

        let has_keys = self.log.has_keys() && query.want.reads_keys();
        let keys = has_keys.then(|| LoggedKeys::range(query.keys.borrowed()));
        self.begin_query(now, operation, query.id, query.limit, keys);
    }

    fn begin_query(
        &mut self,
        now: Duration,
        operation: &'static str,
        id: u64,
        limit: u64,
        keys: Option<LoggedKeys>,
    ) {
        if self.queries.len() < MAX_QUERIES {
            self.queries.push(Query {
                operation,
                keys,
                id,
                limit,
                next_page: None,
                began: now,
                active_at: now,
                bytes: 0,
            });
        }
    }

    /// Handles a reply to this client. `with_age` returns a slot's value, and the time since the
    /// leader proposed that value.
    fn on_reply<'a>(
        &mut self,
        now: Duration,
        reply: &ToClient,
        with_age: &mut impl FnMut(Slot) -> Option<(&'a Value, Duration)>,
    ) {
        match reply {
            ToClient::ReadReplies(replies) => {
                for (id, bytes) in replies.sizes() {
                    if let Some(get) = self.take_get(id) {
                        self.finish("get", get.keys.as_deref(), bytes.into(), now.saturating_sub(get.began));
                    }
                }
            }

            ToClient::Seen(QueryReply { id, sight, .. }) => self.on_result(now, *id, sight),
            ToClient::Recalled(
                reply @ (HistoryReply::Key { .. }
                | HistoryReply::Forgotten
                | HistoryReply::Later
                | HistoryReply::Refused(_)),
            ) => {
                if let Some(index) = self.queries.iter().position(|query| query.id == HISTORY_ID) {
                    self.queries[index].bytes = wire::encode_opaque(reply).len() as u64;
                    self.finish_query(index, now);
                }
            }

            ToClient::Done { sequence, steps, .. } if self.result_bytes.len() < MAX_GETS => {
                for step in steps {
                    if let StepResult::Read(found) = step {
                        *self.result_bytes.entry(*sequence).or_default() += bytes_of(found);
                    }
                }
            }

            ToClient::Opened(Opened { session: Some(session), .. }) if session.slot > self.replied => {
                self.replied = session.slot;
                with_age(session.slot).inspect(|(_, age)| self.finish("open_session", None, 0, *age));
            }

            ToClient::Replies(replies) => {
                for replies in replies.chunk_by(|one, next| one.slot == next.slot) {
                    let slot = replies[0].slot;
                    if slot > self.replied
                        && let Some((value, age)) = with_age(slot)
                        && self.log.is_slow(age)
                    {
                        self.finish_writes(replies, value, age);
                    }
                    self.replied = self.replied.max(slot);
                }
                self.result_bytes.clear();
            }
            _ => {}
        }
    }

    #[inline]
    fn take_get(&mut self, id: u64) -> Option<Get> {
        // Most replies are in the order of their requests.
        if self.gets.front()?.id == id {
            return self.gets.pop_front();
        }
        self.gets.remove(self.gets.binary_search_by_key(&id, |get| get.id).ok()?)
    }

    fn on_result(&mut self, now: Duration, id: u64, result: &QueryResult) {
        let Some(index) = self.queries.iter().position(|query| query.id == id) else { return };
        let query = &mut self.queries[index];
        query.active_at = now;

        match result {
            QueryResult::Busy { .. } => return,
            QueryResult::Part(page) => {
                query.bytes += bytes_of(&page.found);
                if let Some(next) = &page.next
                    && page.count < query.limit
                {
                    query.next_page = Some(wire::hash_of(&(page.revision, next)));
                    return;
                }
            }
            _ => {}
        }
        self.finish_query(index, now);
    }

    /// Ends the reads that have had no request or reply for at least `idle`. An `idle` of zero
    /// means that the client has disconnected.
    fn abandon(&mut self, now: Duration, idle: Duration) {
        while let Some(get) = self.gets.front().filter(|get| get.began + idle <= now) {
            self.finish("get", get.keys.as_deref(), 0, now - get.began);
            self.gets.pop_front();
        }

        while let Some(index) = self.queries.iter().position(|query| query.active_at + idle <= now) {
            // Normally the query is timed up to its last activity. It is timed up to `now` only if
            // the client disconnected while it was waiting for a reply. Between two pages, the
            // client wasn't waiting.
            let query = &self.queries[index];
            let was_waiting = idle.is_zero() && query.next_page.is_none();
            self.finish_query(index, if was_waiting { now } else { query.active_at });
        }
    }

    fn finish_query(&mut self, index: usize, ended: Duration) {
        let query = self.queries.remove(index);
        self.finish(query.operation, query.keys.as_ref(), query.bytes, ended.saturating_sub(query.began));
    }

    /// Logs the writes that `replies` answer. `value` is the value of their slot, and has the
    /// commands in the same order as the replies.
    #[cold]
    fn finish_writes(&mut self, replies: &[Reply], value: &Value, duration: Duration) {
        let mut rest = commands(value.bytes()).flatten().filter_map(Command::unsigned);
        // A slot may contain several copies of a retried write.
        let mut seen = BTreeSet::new();
        for reply in replies.iter().filter(|reply| seen.insert(reply.sequence)) {
            let operation = rest.find_map(|(_, command)| match command {
                Command::Call(call) if call.session == reply.session && call.sequence == reply.sequence => {
                    Some(call.operation)
                }
                _ => None,
            });

            let Some(write) = operation.and_then(SlowWrite::of) else { continue };
            let bytes = self.result_bytes.get(&reply.sequence).copied().unwrap_or(0);
            if duration < REPORTED_AFTER {
                self.finish_write(&write, bytes, duration);
            } else if bytes > 0 {
                self.unreported.truncate(MAX_QUERIES);
                self.unreported.push_front((write, bytes));
            }
        }
    }

    fn finish_write(&self, write: &SlowWrite, response_bytes: u64, duration: Duration) {
        let shown = if self.log.has_keys() { write.keys.as_ref() } else { None };
        let keys = shown.map(|keys| LoggedKeys::range(keys.borrowed()));
        self.finish(write.kind.name(), keys.as_ref(), response_bytes, duration);
    }

    #[inline]
    fn finish(
        &self,
        operation: &'static str,
        keys: Option<&LoggedKeys>,
        response_bytes: u64,
        duration: Duration,
    ) {
        if self.log.is_slow(duration) {
            self.log.write(&Finished {
                operation,
                user: &self.user,
                client: self.address,
                keys,
                response_bytes,
                duration,
            });
        }
    }
}

fn bytes_of(found: &[KeyValue]) -> u64 {
    found.iter().map(|found| (found.key.len() + found.record.value.len()) as u64).sum()
}
