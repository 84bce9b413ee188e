//! `heal_after` never makes things worse.
//!
//! A test plays one history of faults with the setting and without it, under a service manager. The
//! setting makes things worse if the cluster loses an acknowledged write or doesn't serve in the
//! end, although the control does neither.

use std::cell::RefCell;
use std::fs;
use std::time::Duration;

use futures::future::join_all;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use synod_protocol::ClusterVersion;
use tokio::time::{Instant, sleep};

use super::group::{Group, Loss, Mode, SPARE, corrupt};
use super::{SECOND, copy};
use crate::parameters::each_of;
use crate::seeds::{folder, for_seeds, for_several_seeds, seed};

/// A volume that is mounted later counts as lost, so `Fault::Wipe` stands for it.
const HEAL_AFTER: Duration = Duration::from_secs(8);
/// How long a cluster may take to serve after its last fault.
const RECOVERY_TIME: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Restarts {
    AfterEveryExit,
    /// The shipped unit leaves a server down after the exit codes 2 and 3.
    AsShipped,
}

#[derive(Clone, Copy, Debug)]
enum Part {
    Everything,
    Acceptor,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Wipe(Part),
    Corrupt,
    /// The members start before the volume is mounted, and clients write meanwhile.
    LateMount(Part),
    /// The members get copies of their directories that lack acknowledged writes.
    OldCopy,
    /// Another host runs with the first member's configuration. It has either a copy of that
    /// member's data, or no data.
    Clone {
        has_data: bool,
    },
    Restart,
    /// The members reach only each other until the step ends.
    Partition,
    /// During such a partition, the members get empty volumes without a restart.
    NewVolume,
    /// During such a partition, one of the members restarts, with or without its data.
    IsolatedRestart {
        position: usize,
        is_wiped: bool,
    },
}

/// A fault of some members, and the seconds until clients write again.
#[derive(Clone, Debug)]
struct Step(Fault, Vec<usize>, u32);

#[derive(Clone, Debug)]
struct History {
    mode: Mode,
    restarts: Restarts,
    /// The cluster is formed with `founders` members, and then grows to `size`.
    founders: usize,
    size: usize,
    /// The founders' `--initial-cluster-state` after the formation.
    state: &'static str,
    steps: Vec<Step>,
}

#[derive(Debug, PartialEq)]
enum Outcome {
    Serves,
    Unavailable,
    Lost(String),
}

impl History {
    fn draw(random: &mut StdRng) -> History {
        let (founders, size) =
            *[(3, 3), (3, 3), (3, 3), (2, 5), (2, 5), (1, 3), (3, 4), (2, 2)].choose(random).unwrap();
        let some = |random: &mut StdRng| {
            if random.random_ratio(1, 4) {
                return Vec::from_iter(0..founders);
            }
            let count = random.random_range(1..=2);
            rand::seq::index::sample(random, size, count).into_vec()
        };

        // Bugs need several faults of the same members, so most steps hit these.
        let usual = some(random);
        let step = |random: &mut StdRng| {
            let part = *[Part::Everything, Part::Everything, Part::Acceptor].choose(random).unwrap();
            let fault = match random.random_range(0..14) {
                0..3 => Fault::Wipe(part),
                3..5 => Fault::LateMount(part),
                5 => Fault::Corrupt,
                6 => Fault::OldCopy,
                7 => Fault::Clone { has_data: random.random() },
                8 => Fault::Restart,
                9..11 => {
                    Fault::IsolatedRestart { position: random.random_range(0..2), is_wiped: random.random() }
                }
                _ => Fault::Partition,
            };
            let members = if random.random_ratio(2, 3) { usual.clone() } else { some(random) };
            Step(fault, members, *[1, 4, 14].choose(random).unwrap())
        };

        History {
            mode: *[Mode::Etcd, Mode::Etcd, Mode::File].choose(random).unwrap(),
            restarts: *[Restarts::AfterEveryExit, Restarts::AsShipped].choose(random).unwrap(),
            founders,
            size,
            state: ["new", "new", "existing"].choose(random).unwrap(),
            steps: (0..random.random_range(1..=3)).map(|_| step(random)).collect(),
        }
    }

    async fn play(&self, heal_after: Option<Duration>) -> Outcome {
        tracing::info!("plays {self:?} with heal_after = {heal_after:?}");
        let mut group = Group::new(self.mode, self.founders, ClusterVersion::NEWEST, heal_after);
        Box::pin(group.found(self.state)).await;
        while group.count < self.size {
            Box::pin(group.grow()).await;
        }

        let play = Play { group, acknowledged: RefCell::default() };
        let outcome = tokio::select! {
            biased;
            outcome = Box::pin(play.run(&self.steps)) => outcome,
            never = play.restart_after_exits(self.restarts) => never,
        };

        // The other play has its own hosts, but the same directories.
        (0..=SPARE).for_each(|index| play.group.kill(index));
        fs::rename(folder(), folder().with_extension("played")).unwrap();
        fs::remove_dir_all(folder().with_extension("played")).unwrap();
        outcome
    }

    /// Fails if the setting makes this history worse. Returns the outcome with the setting.
    async fn compare(&self) -> Outcome {
        let outcome = self.play(Some(HEAL_AFTER)).await;

        // No outcome is better than this one, so the control couldn't change the verdict.
        if outcome != Outcome::Serves {
            let control = self.play(None).await;
            assert_ne!(control, Outcome::Serves, "heal_after makes it worse, {outcome:?}: {self:?}");
        }
        outcome
    }
}

/// One play of a history.
struct Play {
    group: Group,
    acknowledged: RefCell<Vec<String>>,
}

impl Play {
    async fn restart_after_exits(&self, restarts: Restarts) -> ! {
        loop {
            sleep(SECOND).await;
            for index in 0..self.group.count {
                let is_restarted = |code| restarts == Restarts::AfterEveryExit || !matches!(code, 2 | 3);
                if self.group.exit_code(index).is_some_and(is_restarted) {
                    self.group.start(index);
                }
            }
        }
    }

    async fn run(&self, steps: &[Step]) -> Outcome {
        let members = &self.group.members[..self.group.count];
        members.iter().for_each(|it| copy(&it.directory(), &it.directory().with_extension("old")));
        assert!(self.write("first").await);
        // The members need a moment to learn how far each disk has come.
        sleep(2 * SECOND).await;

        for (number, step) in steps.iter().enumerate() {
            tracing::info!("{step:?}");
            let Step(fault, victims, seconds) = step;
            self.inject(*fault, victims).await;
            sleep(*seconds * SECOND).await;
            self.write(&format!("step{number}")).await;

            self.group.kill(SPARE);
            members.iter().for_each(|member| member.host.mend_routes());
        }

        let deadline = Instant::now() + RECOVERY_TIME;
        while Instant::now() < deadline {
            if self.write("last").await
                && let Some(outcome) = self.read_back().await
            {
                return outcome;
            }
            sleep(SECOND).await;
        }
        Outcome::Unavailable
    }

    async fn inject(&self, fault: Fault, victims: &[usize]) {
        let group = &self.group;
        let path = |index: usize, part| match part {
            Part::Everything => group.members[index].directory(),
            Part::Acceptor => group.journal(index),
        };
        let volume = |index: usize| folder().join(format!("volume{index}"));
        let restart_with = |change: &dyn Fn(usize)| {
            victims.iter().for_each(|index| group.kill(*index));
            victims.iter().for_each(|index| change(*index));
            victims.iter().for_each(|index| group.start(*index));
        };

        // An earlier step may have removed a directory, so these file operations may fail.
        match fault {
            Fault::Wipe(part) => restart_with(&|index| drop(fs::remove_dir_all(path(index, part)))),
            Fault::Corrupt => restart_with(&|index| corrupt(group.journal(index), "segment-")),
            Fault::Restart => restart_with(&|_| {}),
            Fault::OldCopy => restart_with(&|index| {
                let directory = group.members[index].directory();
                group.lose(index, Loss::Everything);
                copy(&directory.with_extension("old"), &directory);
            }),
            Fault::LateMount(part) => {
                restart_with(&|index| drop(fs::rename(path(index, part), volume(index))));
                sleep(HEAL_AFTER - 3 * SECOND).await;
                let label = format!("unmounted{}", self.acknowledged.borrow().len());
                self.write(&label).await;

                for index in victims.iter().copied().filter(|index| volume(*index).exists()) {
                    let target = path(index, part);
                    let _ = fs::remove_dir_all(&target);
                    fs::create_dir_all(target.parent().unwrap()).unwrap();
                    fs::rename(volume(index), target).unwrap();
                }
            }
            Fault::Clone { has_data } => {
                let original = group.members[victims[0]].directory();
                group.lose(SPARE, Loss::Everything);
                if has_data && original.exists() {
                    copy(&original, &group.members[SPARE].directory());
                }
                group.start_as(SPARE, victims[0]);
            }
            Fault::NewVolume => {
                Box::pin(self.inject(Fault::Partition, victims)).await;
                for index in victims {
                    fs::rename(path(*index, Part::Everything), volume(*index)).unwrap();
                    fs::create_dir(path(*index, Part::Everything)).unwrap();
                }
            }
            Fault::IsolatedRestart { position, is_wiped } => {
                let fault = if is_wiped { Fault::Wipe(Part::Everything) } else { Fault::Restart };
                Box::pin(self.inject(Fault::Partition, victims)).await;
                Box::pin(self.inject(fault, &[victims[position % victims.len()]])).await;
            }
            Fault::Partition => {
                for other in (0..group.count).filter(|index| !victims.contains(index)) {
                    for victim in victims {
                        let [one, other] = [*victim, other].map(|index| &group.members[index].host);
                        one.change_route(other, |route| route.is_cut = true);
                        other.change_route(one, |route| route.is_cut = true);
                    }
                }
            }
        }
    }

    /// Puts a key through each member. Returns whether any member has acknowledged its put.
    async fn write(&self, label: &str) -> bool {
        let put = async |index: usize| {
            let member = &self.group.members[index];
            let key = format!("{label}-{}", member.name);
            let reply = member.call_within(2 * SECOND, "", "kv/put", json!({"key": key, "value": "v"})).await;
            reply["header"].is_object().then_some(key)
        };

        let keys = Vec::from_iter(join_all((0..self.group.count).map(put)).await.into_iter().flatten());
        self.acknowledged.borrow_mut().extend(keys.iter().cloned());
        !keys.is_empty()
    }

    /// Lists the keys through each member. `None` if no member answers.
    async fn read_back(&self) -> Option<Outcome> {
        let list = async |index: usize| {
            let all = json!({"key": "a", "range_end": "z"});
            self.group.members[index].call_within(2 * SECOND, "", "kv/range", all).await
        };
        let mut lists = join_all((0..self.group.count).map(list)).await;
        lists.retain(|list| list["header"].is_object());

        let is_missing = |key: &&String| {
            let has_key = |list: &serde_json::Value| {
                list["kvs"].as_array().into_iter().flatten().any(|record| record["key"] == **key)
            };
            !lists.iter().all(has_key)
        };
        let lost = self.acknowledged.borrow().iter().find(is_missing).cloned();
        (!lists.is_empty()).then(|| lost.map_or(Outcome::Serves, Outcome::Lost))
    }
}

#[test]
fn heal_after_makes_no_random_history_worse() {
    for_several_seeds(6, async || {
        History::draw(&mut StdRng::seed_from_u64(seed())).compare().await;
    });
}

fn in_etcd_mode(restarts: Restarts, (founders, size): (usize, usize), steps: Vec<Step>) -> History {
    History { mode: Mode::Etcd, restarts, founders, size, state: "new", steps }
}

#[test]
fn s13_wiped_founders_remember_their_grown_cluster_through_a_partition() {
    for_seeds(async || {
        let steps =
            vec![Step(Fault::Wipe(Part::Everything), vec![0, 1], 14), Step(Fault::Partition, vec![0, 1], 14)];
        assert_eq!(in_etcd_mode(Restarts::AsShipped, (2, 5), steps).compare().await, Outcome::Serves);
    });
}

#[test]
fn s13_wiped_founders_remember_their_cluster_when_they_get_empty_volumes() {
    for_seeds(async || {
        let steps =
            vec![Step(Fault::Wipe(Part::Everything), vec![0, 1], 14), Step(Fault::NewVolume, vec![0, 1], 20)];
        assert_eq!(in_etcd_mode(Restarts::AsShipped, (2, 5), steps).compare().await, Outcome::Serves);
    });
}

#[test]
fn s13_a_waiting_founder_does_not_help_another_to_begin_a_formation() {
    for_seeds(async || {
        let restart =
            |position, is_wiped| Step(Fault::IsolatedRestart { position, is_wiped }, vec![0, 1], 14);
        let steps = vec![
            Step(Fault::Wipe(Part::Everything), vec![0], 1),
            restart(1, true),
            // The partition ends for a while.
            Step(Fault::Restart, vec![], 14),
            restart(0, false),
        ];
        assert_eq!(in_etcd_mode(Restarts::AsShipped, (2, 5), steps).compare().await, Outcome::Serves);
    });
}

#[test]
fn members_that_wait_for_a_replacement_notice_their_volumes() {
    for_seeds(async || {
        let cases = [(Part::Everything, "existing"), (Part::Everything, "new"), (Part::Acceptor, "new")];
        let (part, state) = cases[each_of("CASE", &[0, 1, 2])];
        let steps = vec![Step(Fault::LateMount(part), vec![1, 2], 1)];
        let history = History { state, ..in_etcd_mode(Restarts::AfterEveryExit, (3, 3), steps) };
        assert_eq!(history.compare().await, Outcome::Serves);
    });
}

#[test]
fn s13_a_waiting_founder_forms_no_cluster_with_members_whose_volumes_are_late() {
    for_seeds(async || {
        let steps = vec![
            Step(Fault::Wipe(Part::Everything), vec![0], 1),
            Step(Fault::LateMount(Part::Everything), vec![1, 2], 1),
        ];
        assert_eq!(in_etcd_mode(Restarts::AsShipped, (3, 3), steps).compare().await, Outcome::Serves);
    });
}

/// A member's memory of its cluster must not stop an operator who wants an empty one.
#[test]
fn founders_that_are_wiped_in_turn_form_a_new_cluster() {
    for_seeds(async || {
        let steps = (0..3).map(|index| Step(Fault::Wipe(Part::Everything), vec![index], 1)).collect();
        let outcome = in_etcd_mode(Restarts::AsShipped, (3, 3), steps).play(Some(HEAL_AFTER)).await;
        assert!(matches!(outcome, Outcome::Lost(_)), "no new cluster serves: {outcome:?}");
    });
}
