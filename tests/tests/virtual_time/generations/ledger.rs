//! The writers' calls, one at a time, and what they were told: the oracle for reads and reports.
//!
//! Each put has a new key, so a set of keys names a state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::StdRng;
use synod_client::{CallError, Client, Failure};
use synod_protocol::command::Record;
use synod_protocol::rights::RightsChange;
use synod_protocol::{LeaseId, Revision};

/// The prefix of the writers' keys.
pub(super) const PREFIX: &str = "k/";
/// So many of the first keys are never deleted, so that no state is empty.
const KEPT_KEYS: usize = 4;

pub(super) type State = BTreeSet<Bytes>;
pub(super) type Keys = BTreeMap<Bytes, Record>;

#[derive(Default)]
pub(super) struct Ledger {
    /// The keys after the last acknowledged call, each with its lease.
    keys: BTreeMap<Bytes, Option<LeaseId>>,
    /// The keys after the call in flight, if that changes them.
    in_flight: Option<State>,
    /// This generation's states, each with the revision that made it, or 0 if that isn't known.
    history: Vec<(Revision, State)>,
    /// The revision that each put was told.
    revisions: BTreeMap<Bytes, Revision>,
    /// The states of all generations.
    existed: BTreeSet<State>,
    leases: Vec<LeaseId>,
    puts: u64,
}

/// Whether a call has succeeded. Without faults, it is refused otherwise.
fn has_succeeded<T>(result: &Result<T, CallError>) -> bool {
    assert!(
        matches!(result, Ok(_) | Err(CallError::Failed(Failure::Refused(_)))),
        "{:?}",
        result.as_ref().err()
    );
    result.is_ok()
}

impl Ledger {
    pub(super) fn current(&self) -> State {
        self.keys.keys().cloned().collect()
    }

    pub(super) fn has_existed(&self, state: &State) -> bool {
        self.existed.contains(state)
    }

    /// Makes a random call. The first of the `writers` is the operator.
    pub(super) async fn call(&mut self, writers: &[Client], random: &mut StdRng) {
        let writer = &writers[random.random_range(0..writers.len())];
        let lease = self.leases.iter().rev().nth(random.random_range(0..3)).copied();
        match (random.random_range(0..12), lease) {
            (0, _) => {
                let bytes = [0, 1_000, 2_000, 4_000][random.random_range(0..4)];
                writers[0].limit_total_bytes(bytes).await.unwrap();
            }
            (1, _) => {
                let (user, role) = ("bob".into(), "writer".into());
                let gives = random.random_bool(0.5);
                let change =
                    if gives { RightsChange::Give { user, role } } else { RightsChange::Take { user, role } };
                has_succeeded(&writers[0].change_rights(change).await);
            }
            (2 | 3, _) => {
                let granted = writer.grant(Duration::from_secs(86_400)).await;
                has_succeeded(&granted);
                self.leases.extend(granted.ok());
            }
            (4, Some(lease)) => {
                let mut next = self.keys.clone();
                next.retain(|_, own| *own != Some(lease));
                let revoke =
                    async { writer.revoke(lease).await.map(|existed| existed.then_some(Revision::ZERO)) };
                self.change(next, revoke).await;
            }
            (5, _) if self.keys.len() > KEPT_KEYS => {
                let mut next = self.keys.clone();
                let key = next.keys().nth(random.random_range(KEPT_KEYS..next.len())).unwrap().clone();
                next.remove(&key);
                self.change(next, async { Ok(writer.delete(key).await?.value) }).await;
            }
            (kind, lease) => self.put(writer, random.random_range(0..300), lease.filter(|_| kind < 8)).await,
        }
    }

    pub(super) async fn put(&mut self, writer: &Client, bytes: usize, lease: Option<LeaseId>) {
        self.puts += 1;
        let key = Bytes::from(format!("{PREFIX}{:04}", self.puts));
        let mut next = self.keys.clone();
        next.insert(key.clone(), lease);
        let put = async {
            let done = match lease {
                Some(lease) => writer.put_leased(key.clone(), vec![7; bytes], lease).await?,
                None => writer.put(key.clone(), vec![7; bytes]).await?,
            };
            Ok(Some(done.value))
        };
        if let Some(revision) = self.change(next, put).await {
            self.revisions.insert(key, revision);
        }
    }

    /// Makes a call that leads to the keys `next`, if it returns a revision. That is 0 if the call
    /// isn't told its own.
    async fn change(
        &mut self,
        next: BTreeMap<Bytes, Option<LeaseId>>,
        call: impl Future<Output = Result<Option<Revision>, CallError>>,
    ) -> Option<Revision> {
        self.in_flight = Some(next.keys().cloned().collect());
        let result = call.await;
        let state = self.in_flight.take().unwrap();
        has_succeeded(&result);
        let revision = result.ok().flatten()?;
        self.keys = next;
        self.existed.insert(state.clone());
        self.history.push((revision, state));
        Some(revision)
    }

    /// The states that the cluster may have had at `revision`: that of the last call known to be
    /// at or before it, and those of the calls after it whose revisions aren't known.
    fn states_at(&self, revision: Revision) -> Vec<&State> {
        let end = self.history.iter().position(|(own, _)| *own > revision).unwrap_or(self.history.len());
        let first = self.history[..end].iter().rposition(|(own, _)| *own > Revision::ZERO).unwrap_or(0);
        let in_flight = self.in_flight.iter().filter(|_| end == self.history.len());
        self.history[first..end].iter().map(|(_, state)| state).chain(in_flight).collect()
    }

    /// Checks the result of a recovery that applies only what is certain: each call has had the
    /// outcome that its client saw.
    pub(super) fn check_certain(&self, report: &str, keys: &Keys) {
        let (_, rest) = report.split_once("everything up to revision ").unwrap_or_else(|| panic!("{report}"));
        let certain = Revision(rest.split(' ').next().unwrap().parse().unwrap());
        let state: State = keys.keys().cloned().collect();
        assert!(
            self.states_at(certain).contains(&&state),
            "I25: a certain result never existed: {state:?}\n{report}"
        );
        for (key, record) in keys {
            let is_as_told = self.revisions.get(key).is_none_or(|told| *told == record.stamp.modified);
            assert!(is_as_told, "I25: {key:?} has another revision than its writer was told\n{report}");
        }
    }

    /// Checks that each acknowledged write is in the result, or that the report admits its loss.
    /// The next generation begins with these keys.
    pub(super) fn check_recovered(&mut self, report: &str, keys: Keys) {
        let has_line = |start: &str| report.lines().any(|line| line.starts_with(start));
        let (state, acknowledged): (State, _) = (keys.keys().cloned().collect(), self.current());
        let is_newest = state == acknowledged || Some(&state) == self.in_flight.as_ref();
        assert!(
            is_newest || !has_line("missing    nothing"),
            "I25: a result lacks a write, and denies it: {state:?}\n{report}"
        );
        if report.contains("the archive lacks") {
            // With all votes, an uncertain replay loses no put but those that it lists.
            let has_all_votes = report.lines().filter(|line| line.starts_with("votes")).count() == 3;
            let mut lost = acknowledged
                .difference(&state)
                .filter(|key| self.in_flight.as_ref().is_none_or(|it| it.contains(*key)));
            let is_admitted = !has_all_votes || has_line("gap") || has_line("refused");
            assert!(
                is_admitted || lost.next().is_none(),
                "I25: an uncertain replay has lost a put: {state:?}\n{report}"
            );
            // Its report says that the old cluster may never have had this state.
            self.existed.insert(state);
        }
        self.go_back_to(keys);
    }

    /// The next generation begins with these keys.
    pub(super) fn go_back_to(&mut self, keys: Keys) {
        self.existed.extend(self.in_flight.take());
        self.revisions = keys.iter().map(|(key, record)| (key.clone(), record.stamp.modified)).collect();
        self.keys = keys.into_iter().map(|(key, record)| (key, record.lease)).collect();
        assert!(self.has_existed(&self.current()), "I25: a result never existed: {:?}", self.current());
        self.history = vec![(Revision(1), self.current())];
    }
}
