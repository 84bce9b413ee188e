//! Disasters (I25): at drawn moments, any set of acceptors and learners is lost, and the rest is
//! given to the code of `synod admin recover`.
//!
//! The survivors are copies of the disks after a power loss, so the run itself goes on. Beside
//! the learners' states, there may be a backup, an archive and the result of an earlier recovery,
//! each of any earlier slot. Disasters have their own stream of choices.

use synod_backup::recovery::{choose, choose_base, read_journal};
use synod_engine::checkpoint_files;
use synod_protocol::{NodeId, Slot};

use crate::coverage::Happening;
use crate::ledger::{SurvivingState, Survivor};
use crate::node::Running;
use crate::plan::{Us, stream};
use crate::random::Random;
use crate::story::Tracer;
use crate::violation::Check;
use crate::world::World;

/// Disasters in one run.
const DISASTERS: usize = 3;

/// Runs the world until `end`, and strikes on the way.
pub(crate) fn run_with_disasters<T: Tracer>(world: &mut World<T>, end: Us) -> Check {
    let mut random = Random::new(world.plan.seed, stream::DISASTERS);
    let mut moments = [(); DISASTERS].map(|()| random.between(0, end));
    moments.sort_unstable();
    for moment in moments {
        // A reconfiguration is short, so a disaster doesn't wait for its moment once one has begun.
        let is_early = random.happens(300);
        world.run(moment, |world| is_early && is_changing(world))?;
        strike(world, &mut random)?;
    }
    world.run(end, |_| false).map(drop)
}

/// Whether an acceptor has voted for the next roster.
fn is_changing<T: Tracer>(world: &World<T>) -> bool {
    let has_voted =
        |id| world.ledger.durable(id).is_some_and(|durable| durable.head().rosters.next.is_some());
    world.edit.is_some() && world.plan.cluster.acceptors.keys().copied().any(has_voted)
}

fn strike<T: Tracer>(world: &mut World<T>, random: &mut Random) -> Check {
    let (acceptor_share, learner_share) = (*random.pick(&[300, 600, 1_000]), *random.pick(&[0, 500, 1_000]));
    let (mut acceptors, mut learners) = (Vec::new(), Vec::new());
    for node in &world.nodes {
        let disk = || node.disk.as_ref().map(|disk| disk.after_power_loss(|| false));
        match (node.id, &node.process) {
            (NodeId::Acceptor(id), _) if random.happens(acceptor_share) => {
                // A flipped bit, or a rollback that no survivor knows of, may hide votes.
                let is_sound = !node.is_rotten && !node.went_back;
                acceptors.extend(disk().map(|disk| (Survivor { id, is_sound }, disk)));
            }
            (NodeId::Learner(_), process) if random.happens(learner_share) => match process {
                Some(Running::Learner(process)) if random.happens(500) => {
                    learners.push(process.role.stored.applied())
                }
                _ => {
                    let verified = disk()
                        .and_then(|disk| checkpoint_files::verify(disk, world.plan.cluster.limits).ok());
                    learners.extend(verified.map(|verified| verified.applied));
                }
            },
            _ => {}
        }
    }
    let mut states = draw_files(world.ledger.prefix(), random);
    states.extend(learners.into_iter().map(SurvivingState::Exact));
    states.push(SurvivingState::Exact(Slot::ZERO));
    let (survivors, votes): (Vec<_>, Vec<_>) = acceptors
        .into_iter()
        .filter_map(|(survivor, disk)| Some((survivor, read_journal(disk, Slot::ZERO)?)))
        .unzip();
    // The best states may turn out to be damaged, so that the next one is taken.
    let state = loop {
        let bases = Vec::from_iter(states.iter().map(|state| state.as_base()));
        let best = choose_base(&bases, &votes).expect("the empty state is always there");
        if states[best].slot() == Slot::ZERO || !random.happens(200) {
            break states[best];
        }
        states.remove(best);
    };
    let (base, choice) = (state.slot(), choose(state.slot(), &votes));
    world
        .story
        .note(world.now, || format!("a disaster would leave {state:?} of {states:?}, and {survivors:?}"));
    world.see(Happening::Disaster);
    let has_uncertain = base.plus(choice.values.len() as u64) > choice.certain;
    world.coverage.add(Happening::DisasterInChange, u64::from(is_changing(world)));
    world.coverage.add(Happening::DisasterComplete, u64::from(choice.is_complete));
    world.coverage.add(Happening::DisasterUncertain, u64::from(has_uncertain));
    world.coverage.add(Happening::DisasterStranded, u64::from(!choice.stranded.is_empty()));
    world.ledger.is_recovery(base, &survivors, &choice)?;
    world.ledger.is_best_base(state, &states, &survivors, &choice)?;
    world.ledger.is_one_history(state, &states, &votes)?;
    for state in states {
        let SurvivingState::Archive(end) = state else { continue };
        let certain = choose(end, &votes).certain;
        if certain > end {
            world.see(Happening::DisasterFromArchive);
            world.ledger.is_recovery_from_archive(end, certain)?;
        }
    }
    Ok(())
}

/// The backups and archives that the operator has, of slots up to `last`.
fn draw_files(last: Slot, random: &mut Random) -> Vec<SurvivingState> {
    let [backup, archive, rescued] = [(); 3].map(|()| Slot(random.between(0, last.0)));
    let certain = Slot(random.between(0, rescued.0));
    let all = [
        (600, SurvivingState::Exact(backup)),
        (600, SurvivingState::Archive(archive)),
        (300, SurvivingState::Rescued { slot: rescued, certain }),
    ];
    all.into_iter().filter(|(share, _)| random.happens(*share)).map(|(_, state)| state).collect()
}
