//! Measures what callers notice while members change: all acceptors, learners and proposers are
//! replaced in turn, acceptors are removed and added, and every process gets another address.
//!
//! Before each change, the same load is watched for a while without one. Absent on purpose: any
//! load but puts.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Serialize;
use synod_operator::members::{self, Edit, Place};
use synod_protocol::{AcceptorId, LearnerId, NodeId, ProposerId};
use tokio::time::Instant;

use crate::load::Service;
use crate::process::Part;
use crate::rounds::cleared;
use crate::shape::Case;
use crate::steady::Steady;
use crate::synod::Synod;

/// Time that a change may take.
const PATIENCE: Duration = Duration::from_secs(60);

/// What callers noticed of one change.
#[derive(Clone, Debug, Serialize)]
pub struct Noticed {
    /// What was changed.
    pub change: String,
    /// Time until the change was done, in seconds.
    pub seconds: f64,
    /// Puts a second meanwhile, in percent of those just before it.
    pub percent: f64,
    /// The longest time without an answered put, from the change's beginning until a while after
    /// it, in milliseconds.
    pub gap_ms: f64,
    /// The same for a while without a change, just before it.
    pub usual_gap_ms: f64,
    /// Puts that failed or whose outcome is unknown, since the beginning.
    pub failed: u64,
}

impl Noticed {
    /// The head of a table of [`Noticed::row`]s.
    pub fn head() -> &'static str {
        "change                       seconds   puts/s  longest gap   usual gap   failed"
    }

    /// One line of the table.
    pub fn row(&self) -> String {
        let Noticed { change, seconds, percent, gap_ms, usual_gap_ms, failed } = self;
        format!(
            "{change:<26} {seconds:>9.2} {percent:>6.0} % {gap_ms:>9.0} ms {usual_gap_ms:>8.0} ms {failed:>8}"
        )
    }
}

/// Changes all members of a new cluster, and tells what callers notice of each change.
///
/// # Errors
/// If the cluster can't be started, or its members can't be changed.
pub async fn run(
    case: Case,
    sessions: usize,
    window: Duration,
    (bin_dir, folder): (&Path, &Path),
    tell: impl FnMut(&Noticed) -> Result<()>,
) -> Result<()> {
    let synod = Synod::start(&case.shape, bin_dir, folder).await?;
    let services: Vec<Service> = (0..sessions).map(|_| Service::Synod(synod.client())).collect();
    let load = Steady::start(&services, &case);
    let mut changing = Changing { synod, load, window, tell };
    let changed = changing.change_all(&case).await;
    drop(changing);
    cleared(changed, folder)
}

struct Changing<T> {
    synod: Synod,
    load: Steady,
    window: Duration,
    tell: T,
}

impl<T: FnMut(&Noticed) -> Result<()>> Changing<T> {
    async fn change_all(&mut self, case: &Case) -> Result<()> {
        self.load.rate(self.window).await?;
        let count = case.shape.acceptors;
        for old in 1..=count {
            self.replace(Part::Acceptor, old, old + count).await?;
        }
        if count > 3 {
            let least = self.synod.cluster.quorums.failures_survived() - 1;
            let leave = [count + 1, count + 2].map(|id| (Part::Acceptor, id));
            let remove = leave.map(|(part, id)| node(part, id)).into();
            let edit = Edit { remove, survive: Some(least), ..Edit::default() };
            self.change("two acceptors leave", &edit, &leave).await?;
            // No acceptor comes back: its old disk doesn't count any more.
            let add = [2 * count + 1, 2 * count + 2].map(|id| self.join(Part::Acceptor, id));
            let add = add.into_iter().collect::<Result<_>>()?;
            self.change("two acceptors join", &Edit { add, ..Edit::default() }, &[]).await?;
        }
        for old in 1..=case.shape.learners {
            self.replace(Part::Learner, old, old + case.shape.learners).await?;
        }
        for old in 1..=case.shape.proposers {
            self.replace(Part::Proposer, old, old + case.shape.proposers).await?;
        }
        for part in [Part::Acceptor, Part::Learner, Part::Proposer] {
            self.move_all(part).await?;
        }
        Ok(())
    }

    fn join(&mut self, part: Part, id: usize) -> Result<Place> {
        let address = self.synod.place(part, id)?;
        self.synod.start_again(part, id)?;
        Ok(Place { node: node(part, id), address })
    }

    async fn replace(&mut self, part: Part, old: usize, new: usize) -> Result<()> {
        let name = format!("{} replaces {}", node(part, new), node(part, old));
        let new = self.join(part, new)?;
        let edit = match node(part, old) {
            NodeId::Acceptor(old) => Edit { replace: vec![(old, Some(new))], ..Edit::default() },
            old => Edit { add: vec![new], remove: vec![old], ..Edit::default() },
        };
        self.change(&name, &edit, &[(part, old)]).await
    }

    /// Makes a change, and waits until those that `leave` have ended.
    async fn change(&mut self, name: &str, edit: &Edit, leave: &[(Part, usize)]) -> Result<()> {
        let before = self.watch().await?;
        self.apply(edit).await.context(name.to_string())?;
        for (part, id) in leave {
            self.synod.ended(*part, *id).await?;
        }
        self.noticed(name, before).await
    }

    /// Every process of a part gets another address, and starts again there, one after the other.
    async fn move_all(&mut self, part: Part) -> Result<()> {
        let running = self.synod.processes.iter().filter(|started| started.part == part);
        let running: Vec<usize> = running.map(|started| started.id).collect();
        let before = self.watch().await?;
        for id in running {
            let moved = Some(Place { node: node(part, id), address: self.synod.place(part, id)? });
            self.apply(&Edit { moved, ..Edit::default() }).await?;
            self.synod.stop(part, id)?;
            self.synod.start_again(part, id)?;
            self.synod.until_level(node(part, id)).await?;
        }
        self.noticed(&format!("all {} move", part.name()), before).await
    }

    async fn apply(&mut self, edit: &Edit) -> Result<()> {
        let (rosters, _) = members::change(&self.synod.cluster, edit, PATIENCE, |_| {}).await?;
        self.synod.follow(&rosters)
    }

    /// Watches the load without a change: puts a second, and the longest gap.
    async fn watch(&self) -> Result<Before> {
        self.load.mark();
        let rate = self.load.rate(self.window).await?;
        let gap = self.load.longest_gap(Duration::ZERO).await?;
        self.load.mark();
        Ok(Before { rate, gap, at: Instant::now(), answered: self.load.answered() })
    }

    async fn noticed(&mut self, change: &str, before: Before) -> Result<()> {
        let seconds = before.at.elapsed().as_secs_f64();
        let rate = (self.load.answered() - before.answered) as f64 / seconds;
        let gap = self.load.longest_gap(self.window).await?;
        (self.tell)(&Noticed {
            change: change.into(),
            seconds,
            percent: 100.0 * rate / before.rate,
            gap_ms: gap.as_secs_f64() * 1_000.0,
            usual_gap_ms: before.gap.as_secs_f64() * 1_000.0,
            failed: self.load.failed(),
        })
    }
}

/// The load as it was without a change.
struct Before {
    rate: f64,
    gap: Duration,
    at: Instant,
    answered: u64,
}

fn node(part: Part, id: usize) -> NodeId {
    let id = u16::try_from(id).expect("so many processes don't run on one host");
    match part {
        Part::Acceptor => AcceptorId(id).into(),
        Part::Learner => LearnerId(id).into(),
        Part::Proposer => ProposerId(id).into(),
        Part::Gateway | Part::Member | Part::Client => panic!("{} are no members", part.name()),
    }
}
