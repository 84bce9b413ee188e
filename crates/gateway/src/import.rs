//! Copies from a running etcd, and follows its changes until clients have moved.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::num::NonZeroU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use futures::future::join_all;
use synod_client::txn::{Action, Txn};
use synod_client::{CallError, Client, Failure, Found, Keys, LeaseId, Options};
use synod_console::println;
use synod_protocol::Cluster;
use synod_protocol::cap::Cap;
use synod_protocol::command::Refusal;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, sleep_until};
use tonic::{Code, Status};

use crate::api::etcdserverpb::event::EventType;
use crate::api::etcdserverpb::{Event, KeyValue, RangeRequest, WatchCreateRequest};
use crate::etcd::{Etcd, named};
use crate::range::number;

/// How long a call may take.
const DEADLINE: Duration = Duration::from_secs(30);
/// Keys that are read together.
const PAGE: Cap<i64> = Cap::part(1_000, 2..=9);
/// Changes that are made in one transaction, at most.
const TOGETHER: usize = 256;
/// How often leases are renewed, and etcd is asked whether all is told. Its shortest lease has 2
/// seconds.
const OFTEN: Duration = Duration::from_millis(500);

/// How far an import has come.
#[derive(Debug)]
struct Progress {
    /// The keys that weren't copied yet.
    rest: Option<Keys>,
    copied: usize,
    /// All other keys are here as they were there at this revision. 0 at the beginning.
    revision: i64,
}

impl Progress {
    fn new(keys: &Keys) -> Progress {
        Progress { rest: Some(keys.clone()), copied: 0, revision: 0 }
    }
}

/// An import under way.
#[derive(Debug)]
pub struct Import {
    client: Client,
    from: Etcd,
    keys: Keys,
    progress: Progress,
    /// What became of each lease there. It is renewed here for as long as this runs: if it ends
    /// there, its keys are deleted there, and so here.
    leases: BTreeMap<i64, Option<LeaseId>>,
    renewed: Arc<Mutex<Vec<LeaseId>>>,
    _renewal: JoinSet<()>,
}

impl Import {
    /// Checks that everybody answers, and that no key here is in the way.
    ///
    /// # Errors
    /// If that isn't so. Nothing was copied then.
    pub async fn prepare(cluster: Cluster, endpoint: &str, prefix: Bytes) -> Result<Import> {
        Import::prepare_with(cluster, Etcd::connect(endpoint).await?, prefix, false).await
    }

    /// The same from an etcd that is connected. With `resumes`, keys that are here will be made as
    /// they are there.
    ///
    /// # Errors
    /// As [`Import::prepare`].
    pub async fn prepare_with(cluster: Cluster, from: Etcd, prefix: Bytes, resumes: bool) -> Result<Import> {
        let client = Client::connect(cluster, Options { deadline: DEADLINE });
        let keys = if prefix.is_empty() { Keys::all() } else { Keys::prefix(prefix) };
        let counted = from.range(&keys, RangeRequest { count_only: true, ..Default::default() }).await;
        counted.context("cannot read these keys from etcd; does it ask for --cacert, --cert or --user?")?;
        let there = client.list(keys.clone()).count().await.context("Synod doesn't answer")?;
        if there > 0 && !resumes {
            bail!(
                "Synod has {there} such keys already: nothing was copied; delete them first, or copy others; --resume goes on with an earlier import"
            );
        }
        let renewed = Arc::new(Mutex::new(Vec::new()));
        let mut renewal = JoinSet::new();
        renewal.spawn(renew(client.clone(), Arc::clone(&renewed)));
        Ok(Import {
            client,
            from,
            progress: Progress::new(&keys),
            keys,
            leases: BTreeMap::new(),
            renewed,
            _renewal: renewal,
        })
    }

    /// Copies, then follows, also after either side was away. Ends only with an error.
    ///
    /// # Errors
    /// If a cluster refuses.
    pub async fn run(&mut self) -> Result<()> {
        loop {
            let Err(error) = self.go_on().await;
            let there = error.downcast_ref::<Status>().map(|status| (status.code(), status.message()));
            match (there, error.downcast_ref()) {
                (Some((Code::OutOfRange, _)), _) => {
                    println!(
                        "etcd has forgotten revision {}: comparing all keys again",
                        self.progress.revision
                    );
                    self.progress = Progress::new(&self.keys);
                }
                (Some((_, text)), _)
                    if text.contains("permission denied") || text.contains("authentication failed") =>
                {
                    return Err(error);
                }
                (Some((_, text)), _) => println!("the connection to etcd is lost; trying again ({text})"),
                // Making a change twice does no harm. But one whose fate is unknown mustn't come
                // after later ones: it can't once a later command is answered.
                (
                    None,
                    Some(CallError::Unknown | CallError::Failed(Failure::NoQuorum { .. } | Failure::Busy)),
                ) => {
                    println!("Synod doesn't answer; trying again");
                    while self.client.txn(Txn::new()).await.is_err() {
                        sleep(OFTEN).await;
                    }
                    // Leases may have ended meanwhile, with their keys.
                    self.leases.clear();
                    self.progress = Progress::new(&self.keys);
                }
                (None, _) => return Err(error),
            }
            sleep(2 * OFTEN).await;
        }
    }

    async fn go_on(&mut self) -> Result<Infallible> {
        self.from.log_in().await?;
        while let Some(rest) = self.progress.rest.clone() {
            self.copy(rest).await?;
        }
        let ((key, range_end), start_revision) = (named(&self.keys), self.progress.revision + 1);
        // From the last revision on, not the next: a compaction at the next one drops its deletes.
        let create =
            WatchCreateRequest { key, range_end, start_revision: start_revision - 1, ..Default::default() };
        let mut changes = self.from.watch(create).await?;
        let (mut goal, mut is_level) = (None, false);
        let (mut look, mut fragments) = (Instant::now(), Vec::new());
        loop {
            tokio::select! {
                answer = changes.next() => {
                    let answer = answer?.ok_or_else(|| Status::unavailable("the watch has broken"))?;
                    // A gateway may cut a long revision. Half of it must not count as copied.
                    fragments.extend(answer.events);
                    if answer.fragment {
                        continue;
                    }
                    let mut events = std::mem::take(&mut fragments);
                    events.retain(|event| revision(event) >= start_revision);
                    // The header may be ahead of the changes.
                    let last = events.last().map_or(self.progress.revision, revision);
                    self.change(events).await?;
                    self.progress.revision = last;
                }
                () = sleep_until(look), if !is_level => {
                    is_level = self.is_level(&mut goal).await?;
                    look = Instant::now() + OFTEN;
                }
            }
        }
    }

    /// Whether the `goal` of the last look is reached, or nothing has changed that isn't here.
    /// Etcd's own answers about progress won't do: before 3.5.13 they overtake changes.
    async fn is_level(&self, goal: &mut Option<i64>) -> Result<bool> {
        let here = self.progress.revision;
        if goal.is_none_or(|goal| here < goal) {
            let newer =
                RangeRequest { min_mod_revision: here + 1, limit: 1, keys_only: true, ..Default::default() };
            let there = self.from.range(&self.keys, newer).await?;
            let newest = *goal.insert(there.header.map_or(0, |header| header.revision));
            if !there.kvs.is_empty()
                || there.count != number(self.client.list(self.keys.clone()).count().await?)
            {
                println!("following: at revision {here} of {newest}");
                return Ok(false);
            }
        }
        println!(
            "level: everything up to revision {here} is here, and changes follow; move the clients, then press Ctrl-C"
        );
        Ok(true)
    }

    /// Makes the first keys of `rest` as they are there. Those that are so already stay untouched.
    async fn copy(&mut self, rest: Keys) -> Result<()> {
        let revision = self.progress.revision;
        let page = self
            .from
            .range(&rest, RangeRequest { revision, limit: PAGE.get(), ..Default::default() })
            .await?;
        let revision = if revision == 0 { page.header.map_or(0, |header| header.revision) } else { revision };
        let (copied, all) = (self.progress.copied + page.kvs.len(), self.progress.copied as i64 + page.count);
        let next =
            page.kvs.last().filter(|_| page.more).map(|last| Bytes::from([&last.key[..], &[0]].concat()));
        let mut actions = BTreeMap::new();
        for kv in page.kvs {
            actions.insert(kv.key.clone(), self.put(kv).await?);
        }
        let mut here = self.client.list(Keys { first: rest.first, end: next.clone().or(rest.end.clone()) });
        while let Some(Found { key, record }) = here.next().await? {
            let same = Action::Put { key: key.clone(), value: record.value, lease: record.lease };
            if *actions.entry(key.clone()).or_insert(Action::Delete(Keys::one(key.clone()))) == same {
                actions.remove(&key);
            }
        }
        for some in Vec::from_iter(actions.into_values()).chunks(PAGE.get() as usize) {
            // Each call has ended before an error is passed on.
            let ended =
                join_all(some.iter().map(|action| self.client.txn(Txn::new().then(action.clone())))).await;
            ended.into_iter().try_for_each(|ended| ended.map(drop))?;
        }
        println!("{copied} keys copied, as they were at revision {revision}; {all} in all");
        self.progress = Progress { rest: next.map(|first| Keys { first, end: rest.end }), copied, revision };
        Ok(())
    }

    /// Makes changes in their order, those of one revision together.
    async fn change(&mut self, events: Vec<Event>) -> Result<()> {
        for same in events.chunk_by(|one, other| revision(one) == revision(other)) {
            for part in same.chunks(TOGETHER) {
                let mut txn = Txn::new();
                for event in part {
                    let Some(kv) = event.kv.clone() else { continue };
                    txn = txn.then(match event.r#type() {
                        EventType::Put => self.put(kv).await?,
                        EventType::Delete => Action::Delete(Keys::one(kv.key)),
                    });
                }
                self.client.txn(txn).await?;
            }
        }
        Ok(())
    }

    async fn put(&mut self, kv: KeyValue) -> Result<Action<Bytes>> {
        let lease = match self.leases.get(&kv.lease) {
            Some(lease) => *lease,
            None => {
                let lease = self.grant(kv.lease).await?;
                // One that has ended may be granted again there, under its old number.
                if lease.is_some() || kv.lease == 0 {
                    self.leases.insert(kv.lease, lease);
                }
                self.renewed.lock().unwrap_or_else(PoisonError::into_inner).extend(lease);
                lease
            }
        };
        Ok(Action::Put { key: kv.key, value: kv.value, lease })
    }

    /// Grants a lease as it is there. Nothing if there is none, or it has ended: then its keys are
    /// deleted next.
    async fn grant(&self, id: i64) -> Result<Option<LeaseId>> {
        let Some(lease) = NonZeroU64::new(id.cast_unsigned()).map(LeaseId) else { return Ok(None) };
        let Some(ttl) = self.from.ttl(id).await? else { return Ok(None) };
        match self.client.grant_as(lease, ttl).await {
            // It may be left of an earlier import.
            Err(CallError::Failed(Failure::Refused(Refusal::LeaseExists))) | Ok(()) => Ok(Some(lease)),
            Err(error) => Err(error.into()),
        }
    }
}

fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Renews leases for as long as it runs.
async fn renew(client: Client, renewed: Arc<Mutex<Vec<LeaseId>>>) {
    let mut often = interval(OFTEN);
    loop {
        often.tick().await;
        let all = renewed.lock().unwrap_or_else(PoisonError::into_inner).clone();
        // If it fails, the next one may do in time.
        let _renewed = client.renew(&all).await;
    }
}
