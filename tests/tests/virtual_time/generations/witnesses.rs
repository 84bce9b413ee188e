//! Clients that live through all generations: a reader, a watcher and a cache, which note each
//! state that they see, and a lock's holder, which checks its fencing tokens.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use synod_client::{CallError, Client, Consistency, KeyRange};
use synod_protocol::{ClientId, Revision};
use synod_test_cluster::VirtualCluster;
use tokio::time::sleep;

use super::ledger::{Ledger, PREFIX, State};

const READERS: ClientId = ClientId(3);
const HOLDER: ClientId = ClientId(4);
/// Time between two reads.
const INTERVAL: Duration = Duration::from_millis(150);
const LOCK_TTL: Duration = Duration::from_secs(2);

#[derive(Default)]
struct Notes {
    /// Each state that was seen, and by whom first.
    seen: BTreeMap<State, &'static str>,
    /// The last state that each has seen.
    last: BTreeMap<&'static str, State>,
    /// Each fencing token, with the number of restores without a skip before its call began.
    tokens: Vec<(synod_client::FencingToken, u32)>,
    plain_restores: u32,
    /// Whether the first generation is gone. Only that one has been empty.
    is_loaded: bool,
}

#[derive(Clone)]
pub(super) struct Witnesses(Arc<Mutex<Notes>>);

/// The writers' keys, and their revision.
pub(super) async fn list(client: &Client) -> Result<(State, Revision), CallError> {
    list_with(client, Consistency::Linearizable).await
}

async fn list_with(client: &Client, consistency: Consistency) -> Result<(State, Revision), CallError> {
    let (mut list, mut state) = (client.list(KeyRange::prefix(PREFIX)).with(consistency), State::new());
    while let Some(found) = list.next().await? {
        state.insert(found.key);
    }
    Ok((state, list.revision().unwrap()))
}

impl Witnesses {
    pub(super) fn start(hosts: &VirtualCluster) -> Witnesses {
        let all = Witnesses(Arc::default());
        hosts.spawn_on(READERS, all.clone().read(hosts.client_on(READERS)));
        hosts.spawn_on(READERS, all.clone().watch(hosts.client_on(READERS)));
        hosts.spawn_on(READERS, all.clone().cache(hosts.client_on(READERS)));
        hosts.spawn_on(HOLDER, all.clone().hold(hosts.client_on(HOLDER)));
        all
    }

    fn note(&self, who: &'static str, state: State) {
        let mut notes = self.0.lock().unwrap();
        notes.seen.entry(state.clone()).or_insert(who);
        notes.last.insert(who, state);
    }

    async fn read(self, client: Client) {
        loop {
            for (who, consistency) in
                [("reader", Consistency::Linearizable), ("stale reader", Consistency::Stale)]
            {
                if let Ok((state, _)) = list_with(&client.with_deadline(4 * INTERVAL), consistency).await {
                    // A learner that restarts without a checkpoint is back at that empty store.
                    let is_first_state = state.is_empty() && !self.0.lock().unwrap().is_loaded;
                    if !(is_first_state && consistency == Consistency::Stale) {
                        self.note(who, state);
                    }
                }
                sleep(INTERVAL).await;
            }
        }
    }

    async fn watch(self, client: Client) {
        loop {
            sleep(INTERVAL).await;
            let Ok((mut state, revision)) = list(&client).await else { continue };
            let mut watch = client.watch(KeyRange::prefix(PREFIX)).after(revision);
            self.note("watcher", state.clone());
            while let Ok(events) = watch.next_batch(false).await {
                for event in events {
                    let fits = if event.after.is_some() {
                        state.insert(event.key)
                    } else {
                        state.remove(&event.key)
                    };
                    assert!(fits, "D17: a watcher has got an event of another history");
                }
                if watch.cursor().is_some_and(|cursor| cursor.more == 0) {
                    self.note("watcher", state.clone());
                }
            }
        }
    }

    async fn cache(self, client: Client) {
        let cache = client.namespace(PREFIX).cache().await.unwrap();
        loop {
            let keys =
                cache.entries().map(|entry| [PREFIX.as_bytes(), entry.unwrap().key.as_ref()].concat().into());
            self.note("cache", keys.collect());
            sleep(INTERVAL).await;
        }
    }

    async fn hold(self, client: Client) {
        loop {
            let restores = self.0.lock().unwrap().plain_restores;
            if let Ok(lock) = client.lock("lock", LOCK_TTL).await {
                {
                    let mut notes = self.0.lock().unwrap();
                    if let Some((last, began)) = notes.tokens.last().copied() {
                        let may_fall = began < notes.plain_restores;
                        assert!(
                            lock.token() > last || may_fall,
                            "the fencing token {} follows {last}",
                            lock.token()
                        );
                    }
                    notes.tokens.push((lock.token(), restores));
                }
                let _held = tokio::time::timeout(LOCK_TTL, lock.lost()).await;
                let _unknown = lock.unlock().await;
            }
            sleep(INTERVAL).await;
        }
    }

    pub(super) fn begin_load(&self) {
        self.0.lock().unwrap().is_loaded = true;
    }

    /// Pauses all witnesses during `events`.
    pub(super) async fn miss(&self, hosts: &VirtualCluster, events: impl Future<Output = ()>) {
        [READERS, HOLDER].into_iter().for_each(|host| hosts.pause(host));
        // The lock's lease ends before the events begin.
        sleep(2 * LOCK_TTL).await;
        events.await;
        [READERS, HOLDER].into_iter().for_each(|host| hosts.resume(host));
    }

    /// A restore skips no revisions, so the next token may be lower than the last.
    pub(super) fn allow_lower_token(&self) {
        self.0.lock().unwrap().plain_restores += 1;
    }

    /// Waits until the lock was taken anew: a call may be left from the generation before.
    pub(super) async fn await_token(&self) {
        let count = || self.0.lock().unwrap().tokens.len();
        let wanted = count() + 2;
        while count() < wanted {
            sleep(INTERVAL).await;
        }
    }

    /// Checks that each state that was seen has existed, and waits until all see the newest.
    pub(super) async fn check(&self, ledger: &Ledger) {
        for (state, who) in &self.0.lock().unwrap().seen {
            assert!(ledger.has_existed(state), "the {who} has seen a state that never existed: {state:?}");
        }
        let is_current =
            |notes: &Notes| notes.last.values().filter(|it| **it == ledger.current()).count() == 4;
        while !is_current(&self.0.lock().unwrap()) {
            sleep(INTERVAL).await;
        }
    }
}
