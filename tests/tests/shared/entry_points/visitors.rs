//! Random calls, watches and locks at all entry points of a site, and the checks of their answers.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use synod_client::{Client, KeyRange};
use tokio::time::sleep;

use super::calls::{Call, Change, RIGHTS, Span, Unanswered, span};
use super::library::{change, tickets};
use super::site::Site;
use super::verdict::{Made, judge, now};
use super::{AGAIN, End, EntryPoint, Heard, Hold, LINES, Line, in_time, times, until};
use crate::Daemons;

/// Shorter than some faults, so that calls end in all ways.
pub(super) const CALL: Duration = Duration::from_millis(1_500);
/// The deadline after `MISSES` attempts in a row without an answer. On a busy machine a new process
/// may need longer than `CALL` for its handshakes alone, and no test asserts a speed.
const LONG_CALL: Duration = Duration::from_secs(20);
const MISSES: u32 = 2;
/// The value of the last change, whose key everybody watches.
const LAST: &str = "last";

/// What has happened at one entry point.
struct Visitor<'a> {
    entry_point: &'a dyn EntryPoint,
    /// The same entry point with the deadline `LONG_CALL`.
    fallback: &'a dyn EntryPoint,
    is_user: bool,
    seed: u64,
    is_over: &'a Cell<bool>,
    answered: Cell<u32>,
    /// The watch cursors: the revisions up to which its watches were reported to be complete.
    cursors: RefCell<BTreeSet<u64>>,
}

/// Calls, watches and locks at every entry point until `inject_faults` returns, and judges what has
/// happened. That function gets each entry point's count of answers. Returns all changes of keys.
pub(super) async fn visit(
    site: &mut Site,
    random: &mut StdRng,
    inject_faults: impl AsyncFnOnce(&mut Site, &[(&str, &Cell<u32>)], &mut StdRng),
) -> Vec<Change> {
    let (hosts, operator) = ([site.host(0, CALL).await, site.host(1, CALL).await], site.operator.clone());
    let fallbacks = [site.host(0, LONG_CALL).await, site.host(1, LONG_CALL).await];
    let is_over = &Cell::new(false);
    let entry_points = hosts.iter().zip(&fallbacks).zip([false, site.is_encrypted()]).flat_map(
        |((host, fallback), is_user)| {
            host.entry_points().into_iter().zip(fallback.entry_points()).map(move |pair| (pair, is_user))
        },
    );
    let visitors = Vec::from_iter(entry_points.map(|((entry_point, fallback), is_user)| {
        let (answered, cursors) = Default::default();
        Visitor { entry_point, fallback, is_user, seed: random.random(), is_over, answered, cursors }
    }));

    let work = async {
        let calls = join_all(visitors.iter().map(Visitor::call));
        let locks = join_all(visitors.iter().map(|visitor| visitor.lock(&operator)));
        let faults = async {
            let answered = Vec::from_iter(visitors.iter().map(|it| (it.entry_point.name(), &it.answered)));
            inject_faults(site, &answered, random).await;
            is_over.set(true);
        };
        let (calls, ..) = tokio::join!(calls, locks, faults);
        Vec::from_iter(calls.into_iter().flatten().chain([last_call(&operator).await]))
    };
    let (calls, heard) = tokio::join!(work, join_all(visitors.iter().map(Visitor::watch)));

    let (mut changes, mut all) =
        (Vec::new(), operator.watch(KeyRange::prefix("k")).after(Default::default()));
    while !is_complete(&changes) {
        changes.push(change(in_time("all changes", all.next()).await.unwrap()));
    }
    let count = |how| calls.iter().filter(|made| made.answer == Err(how)).count();
    let counts = [Unanswered::Denied, Unanswered::Failed, Unanswered::Unknown].map(count);
    println!("{} calls, {counts:?} denied, failed and unknown; {} changes", calls.len(), changes.len());
    judge(calls, &changes).unwrap_or_else(|why| panic!("{why}"));
    join_all(visitors.iter().zip(heard).map(|(visitor, heard)| visitor.check_watches(heard, &changes))).await;
    changes
}

/// A cluster with small sizes.
pub(super) fn prepare(name: &str, random: &mut StdRng) -> Daemons {
    let mut tuning = "[tuning]\nsegment_bytes = 262144\n".to_string();
    for (key, bits) in [
        ("chunk_bytes", 9..12),
        ("batch_commands", 0..5),
        ("learner_tail_bytes", 8..16),
        ("acceptor_cache_bytes", 8..16),
        ("checkpoint_bytes", 17..20),
    ] {
        tuning += &format!("{key} = {}\n", 1 << random.random_range::<u32, _>(bits));
    }
    Daemons::prepare(name, (3, 2, 2), &tuning)
}

/// Makes the last change.
pub(super) async fn last_call(operator: &Client) -> Made {
    let (call, began) = (Call::Put("k3".into(), LAST.into()), now());
    Made { entry_point: "library", answer: operator.call(&call).await, call, began, ended: now() }
}

pub(super) fn is_complete(changes: &[Change]) -> bool {
    changes.last().is_some_and(|last| last.after.as_deref() == Some(LAST))
}

impl Visitor<'_> {
    /// How many times dearer a call is than in the library: a command is a new process.
    fn cost(&self) -> u32 {
        if self.entry_point.name() == "command" { 8 } else { 1 }
    }

    /// The entry point for an attempt that follows so many without an answer.
    fn after(&self, misses: u32) -> &dyn EntryPoint {
        if misses < MISSES { self.entry_point } else { self.fallback }
    }

    /// Waits for the first place in a queue. Faults may break it again and again, and all other
    /// visitors come first, so the time counts from the last fault.
    async fn wait_for_turn(&self, line: Line) -> Hold {
        let attempts = async {
            for misses in 0.. {
                match self.after(misses).hold(line, "line", 3).await {
                    Some(hold) => return hold,
                    None => sleep(AGAIN).await,
                }
            }
            unreachable!()
        };
        let too_late = async {
            while !self.is_over.get() {
                sleep(AGAIN).await;
            }
            in_time("a turn", std::future::pending()).await
        };
        tokio::select! { hold = attempts => hold, hold = too_late => hold }
    }

    async fn call(&self) -> Vec<Made> {
        let mut misses = 0;
        let (mut random, mut calls, mut known) = (StdRng::seed_from_u64(self.seed), Vec::new(), 0);
        while !self.is_over.get() {
            let call = Call::draw(&mut random, &format!("{:x}-{}", self.seed, calls.len()), known);
            let (entry_point, began) = (self.entry_point.name(), now());
            let answer =
                in_time(&format!("a {entry_point} to end {call:?}"), self.after(misses).call(&call)).await;
            misses += 1;
            if matches!(answer, Ok(_) | Err(Unanswered::Denied)) {
                misses = 0;
                assert_eq!(
                    answer.is_ok(),
                    !self.is_user || call.is_for_users(),
                    "A7: {entry_point}: {call:?}: {answer:?}"
                );
                self.answered.update(|count| count + 1);
            }
            known = answer.as_ref().ok().and_then(|answer| answer.changed).unwrap_or(known);
            calls.push(Made { entry_point, call, began, ended: now(), answer });
            sleep(Duration::from_millis(random.random_range(0..40)) * self.cost()).await;
        }
        calls
    }

    /// Checks that a caller who gets the lock has no earlier ticket before it, even if its lease
    /// has ended.
    async fn lock(&self, operator: &Client) {
        let mut random = StdRng::seed_from_u64(self.seed);
        while !self.is_over.get() {
            let line = *LINES.choose(&mut random).unwrap();
            let hold = self.wait_for_turn(line).await;
            let (all, entry_point) = (tickets(operator, "line").await, self.entry_point.name());
            assert!(
                all.iter().all(|token| *token >= hold.token),
                "two holders: a {entry_point} has {} in {all:?}",
                hold.token
            );
            sleep(3 * AGAIN).await;
            in_time("a ticket to be given up", (hold.end)(End::GiveUp)).await;
            sleep(2 * AGAIN * self.cost()).await;
        }
    }

    /// Root's watches pass over most changes.
    fn watched(&self) -> Span {
        if self.is_user { span("k", RIGHTS.0) } else { span("k2", "k4") }
    }

    /// Cancels its watch now and then, and resumes from the last cursor that was reported.
    async fn watch(&self) -> Vec<Change> {
        let (mut random, mut heard, mut upto) = (StdRng::seed_from_u64(self.seed), Vec::<Change>::new(), 0);
        loop {
            heard.retain(|change| change.revision <= upto);
            let mut watch = self.entry_point.watch(self.watched(), upto).take(random.random_range(1..150));
            while let Some(next) = in_time("D18: a change", watch.next()).await {
                match next {
                    Heard::Upto(revision) => {
                        assert!(revision >= upto, "D18: a {} goes back from {upto}", self.entry_point.name());
                        upto = revision;
                    }
                    Heard::Change(change) => {
                        assert!(
                            change.revision > upto,
                            "D18: a {} delivers {change:?} after {upto}",
                            self.entry_point.name()
                        );
                        upto = change.revision - 1;
                        heard.push(change);
                    }
                }
                if is_complete(&heard) {
                    return heard;
                }
                self.cursors.borrow_mut().insert(upto);
            }
            sleep(AGAIN * self.cost()).await;
        }
    }

    async fn check_watches(&self, heard: Vec<Change>, all: &[Change]) {
        let entry_point = self.entry_point.name();
        let right = Vec::from_iter(all.iter().filter(|change| self.watched().contains(&change.key)));
        for (heard, right) in heard.iter().zip(&right) {
            assert_eq!(heard, *right, "D18: a {entry_point} misses a change, or repeats one");
        }
        let first = async |keys, after| {
            self.fallback
                .watch(keys, after)
                .filter(|heard| std::future::ready(matches!(heard, Heard::Change(_))))
                .next()
                .await
        };
        // Only a longer run has the time for every cursor.
        let cursors = self.cursors.take();
        let step = if times() > 1 { 1 } else { cursors.len().div_ceil(16 / self.cost() as usize).max(1) };
        for cursor in cursors.into_iter().step_by(step) {
            let next = right.iter().find(|change| change.revision > cursor).unwrap();
            let delivered = until("a watch", async || first(self.watched(), cursor).await).await;
            assert_eq!(delivered, Heard::Change((*next).clone()), "D18: a {entry_point}, after {cursor}");
        }
        if self.is_user {
            assert_eq!(in_time("a refusal", first(span("k", "l"), 0)).await, None, "A7: {entry_point}");
        }
    }
}
