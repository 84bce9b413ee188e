//! Disasters (I25): at drawn moments, any set of acceptors and learners is lost, and the rest is
//! given to the code of `synod admin recover`.
//!
//! The survivors are copies of the disks after a power loss, so the run itself goes on. The base is
//! the newest surviving learner's state, or else a backup of any earlier slot, or else nothing.
//! Disasters have their own stream of choices.

use synod_engine::checkpoint_files;
use synod_protocol::{NodeId, Slot};
use synod_recovery::{choose, read_journal};

use crate::coverage::Happening;
use crate::ledger::Survivor;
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
        |id| world.ledger.durable(id).is_some_and(|durable| durable.head().rosters.heir.is_some());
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
    let backup =
        if random.happens(700) { Slot(random.between(0, world.ledger.prefix().0)) } else { Slot::ZERO };
    let base = learners.iter().copied().max().unwrap_or(backup);
    let (survivors, votes): (Vec<_>, Vec<_>) = acceptors
        .into_iter()
        .filter_map(|(survivor, disk)| Some((survivor, read_journal(disk, base)?)))
        .unzip();
    let choice = choose(base, &votes);
    world.story.note(world.now, || format!("a disaster would leave slot {base} and {survivors:?}"));
    world.see(Happening::Disaster);
    let has_uncertain = base.plus(choice.values.len() as u64) > choice.certain;
    world.coverage.add(Happening::DisasterInChange, u64::from(is_changing(world)));
    world.coverage.add(Happening::DisasterComplete, u64::from(choice.is_complete));
    world.coverage.add(Happening::DisasterUncertain, u64::from(has_uncertain));
    world.coverage.add(Happening::DisasterStranded, u64::from(!choice.stranded.is_empty()));
    world.ledger.is_recovery(base, &survivors, &choice)?;
    if learners.is_empty() && choice.certain > base {
        world.see(Happening::DisasterFromArchive);
        world.ledger.is_recovery_from_archive(base, choice.certain)?;
    }
    Ok(())
}
