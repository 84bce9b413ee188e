//! Two operators add, promote, update and remove members at once, with calls that they abandon and
//! repeat, while hosts crash and links are cut. A disk is wiped as soon as its removal is
//! confirmed.
//!
//! Meanwhile a client counts up, and reads each number back at any member. Then come
//! [mishaps](super::mishaps). In the end every member must be ready, list the same members, and
//! have every acknowledged write.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use super::etcds::{CALL_TIMEOUT, Etcd, by_url, error_of, found, hosts};
use super::mishaps::{self, below};
use super::pace::{self, syncs};
use super::until;
use crate::seeds::for_several_seeds;

const HOSTS: usize = 5;

async fn pause(max_ms: usize) {
    sleep(Duration::from_millis(below(max_ms) as u64)).await;
}

struct World {
    all: [Etcd; HOSTS],
    /// The hosts whose addition was confirmed, and whose removal wasn't.
    members: RefCell<BTreeSet<usize>>,
    /// The hosts on which an operator works.
    busy: RefCell<BTreeSet<usize>>,
    /// The host that is down, and the one that took the latest change.
    crashed: Cell<Option<usize>>,
    called: Cell<usize>,
    is_over: Cell<bool>,
}

impl World {
    fn any_member(&self) -> usize {
        let members = self.members.borrow();
        *members.iter().nth(below(members.len())).unwrap()
    }

    /// Repeats a call at any member until it succeeds or fails with one of these errors.
    async fn insist(&self, call: &str, ask: Value, last_words: &[&str]) -> Value {
        let mut answer = Value::Null;
        until(&format!("{call} {ask}"), async || {
            self.called.set(self.any_member());
            let time = if below(3) == 0 {
                Duration::from_millis(below(80) as u64)
            } else {
                CALL_TIMEOUT + syncs(20)
            };
            answer = self.all[self.called.get()]
                .call_within(time, "", &format!("cluster/member/{call}"), ask.clone())
                .await;
            let error = error_of(&answer);
            tracing::info!("{call} {ask}: {error}");
            let is_passing =
                ["no answer", "14 ", "9 too many learner"].iter().any(|it| error.starts_with(it))
                    || error.ends_with("in sync with leader");
            assert!(is_passing || error.is_empty() || last_words.contains(&&*error), "{call} {ask}: {error}");
            !is_passing
        })
        .await;
        answer
    }

    /// The id of the member on this host, as a linearizable list shows it.
    async fn id(&self, index: usize) -> Option<Value> {
        let list = self.insist("list", json!({"linearizable": true}), &[]).await;
        assert_eq!(by_url(&list).len(), list["members"].as_array().unwrap().len(), "a URL is listed twice");
        by_url(&list).get(&self.all[index].peer_url()).map(|member| member["ID"].clone())
    }

    async fn add(&self, index: usize) {
        let member = &self.all[index];
        let is_learner = below(2) == 0;
        let entry = json!({"peerURLs": [member.peer_url()], "isLearner": is_learner});
        self.insist("add", entry, &["9 Peer URLs already exists"]).await;
        let id = self.id(index).await.expect("a confirmed member isn't listed");
        member.join(self.all.iter().filter(|other| other.name != member.name));
        self.members.borrow_mut().insert(index);
        if is_learner {
            self.insist("promote", json!({"ID": id}), &["9 can only promote a learner member"]).await;
        }
    }

    async fn remove(&self, index: usize, id: Value) {
        let last = "9 re-configuration failed due to not enough started members";
        if error_of(&self.insist("remove", json!({"ID": id}), &["5 member not found", last]).await) == last {
            return;
        }
        self.all[index].wipe();
        self.members.borrow_mut().remove(&index);
        if self.crashed.get() == Some(index) {
            self.crashed.set(None);
        }
        // Whoever only had the new roster in memory forgets it.
        let other = &self.all[self.any_member()];
        if below(2) == 0 && other.is_started() {
            other.restart("");
        }
        assert_eq!(self.id(index).await, None, "a removed member is listed");
    }

    async fn operate(&self) {
        for _ in 0..3 {
            pause(500).await;
            let index = below(HOSTS);
            if !self.busy.borrow_mut().insert(index) {
                continue;
            }
            let id = self.id(index).await;
            assert_eq!(
                id.is_some(),
                self.members.borrow().contains(&index),
                "the list has changed by itself"
            );
            match id {
                None => self.add(index).await,
                Some(id) if below(5) == 0 => {
                    let urls = [self.all[index].peer_url(), format!("http://spare-{index}:{}", 1 + below(9))];
                    self.insist("update", json!({"ID": id, "peerURLs": urls}), &[]).await;
                }
                Some(id) => self.remove(index, id).await,
            }
            self.busy.borrow_mut().remove(&index);
        }
    }

    async fn disturb(&self) {
        for _ in 0..4 {
            pause(1_200 + syncs(4).as_millis() as usize).await;
            let index = if below(2) == 0 { self.called.get() } else { self.any_member() };
            let victim = &self.all[index];
            let kind = below(4);
            tracing::info!("fault {kind} at {}", victim.name);
            match kind {
                0 => victim.host.isolate(),
                1 => {
                    victim.host.change_route(&self.all[(index + 1) % HOSTS].host, |route| route.is_cut = true)
                }
                _ if victim.is_started() => {
                    victim.kill();
                    self.crashed.set(Some(index));
                }
                _ => {}
            }
            pause(1_500).await;
            victim.host.mend_routes();
            if self.crashed.take().is_some() {
                victim.restart("");
            }
        }
    }

    /// Returns the keys of the acknowledged writes.
    async fn load(&self) -> Vec<String> {
        let mut acknowledged = Vec::new();
        for key in (0..).map(|number| format!("k{number}")).take_while(|_| !self.is_over.get()) {
            pause(300).await;
            let call = async |call| {
                self.all[self.any_member()]
                    .call_within(CALL_TIMEOUT / 4 + syncs(4), "", call, json!({"key": key}))
                    .await
            };
            if call("kv/put").await["header"].is_object() {
                let read = call("kv/range").await;
                assert!(
                    read["header"].is_null() || read["count"] == "1",
                    "S10: {key} was acknowledged, and a read has {read}"
                );
                acknowledged.push(key);
            }
        }
        acknowledged
    }
}

#[test]
fn members_come_and_go_among_crashes_and_cuts() {
    for_several_seeds(2, async || {
        let founders = 1 + below(3);
        let world = World {
            all: hosts(),
            members: RefCell::new((0..founders).collect()),
            busy: RefCell::default(),
            crashed: Cell::default(),
            called: Cell::default(),
            is_over: Cell::default(),
        };
        pace::draw(&world.all);
        found(&world.all[..founders], "").await;
        world.all[0].put("k", "first").await;
        let changes = async {
            tokio::join!(biased; world.operate(), world.operate(), world.disturb());
            world.is_over.set(true);
        };
        let ((), mut acknowledged) = tokio::join!(biased; changes, world.load());
        acknowledged.push("k".into());
        let mut members = Vec::from_iter(world.members.take().into_iter().map(|index| &world.all[index]));
        for member in &members {
            member.ready().await;
        }
        for spare in
            world.all.iter().filter(|it| !it.is_started()).take(3_usize.saturating_sub(members.len()))
        {
            members[0].bring_in(spare).await;
            members.push(spare);
        }
        for _ in 0..=below(2) {
            mishaps::befall(mishaps::ALL[below(mishaps::ALL.len())], &members).await;
        }
        for member in &members {
            member.put("last", "write").await;
            let listed = by_url(&member.call("cluster/member/list", json!({"linearizable": true})).await);
            assert_eq!(
                BTreeSet::from_iter(listed.into_keys()),
                members.iter().map(|it| it.peer_url()).collect()
            );
            let keys = member.call("kv/range", json!({"key": "k", "range_end": "l"})).await["kvs"].take();
            for key in &acknowledged {
                assert!(
                    keys.as_array().unwrap().iter().any(|found| found["key"] == *key),
                    "S8: {} lacks {key}",
                    member.name
                );
            }
        }
        world.all.iter().for_each(|member| member.kill());
    });
}
