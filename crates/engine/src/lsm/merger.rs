//! Schedules the merges (compactions) of the disk engine's LSM tree. They run in *rounds* of a few
//! merges each. A round runs either on the caller's thread, which also writes the checkpoints, or
//! on a background thread. In the background, a checkpoint can [interrupt it](super::write_lock).

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use parking_lot::Mutex;

use super::error::EngineError;
use super::policy::Occasion;
use super::tree::Tree;

/// The longest time for which [`Merger::advance`] waits for a background round. It is short,
/// because no checkpoint can begin during that call.
const STEP: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct Merger {
    has_thread: bool,
    running: Option<Running>,
    /// Whether a checkpoint or a request has arrived since the running round began, so that another
    /// round is needed.
    needs_another_round: bool,
    /// Set if a *review* was requested and hasn't begun. A review is a periodic round that catches
    /// up on the merges that were postponed during heavy writes.
    review: Option<Occasion>,
    /// The reply channels of the defragmentation requests that haven't begun.
    waiting: Vec<Sender<bool>>,
}

struct Running {
    tree: Tree,
    /// The mutex exists only to make the containing type `Sync`.
    result: Mutex<Receiver<Result<bool, EngineError>>>,
}

/// A few merges in a row.
#[derive(Clone)]
struct Round {
    tree: Tree,
    occasion: Occasion,
    free_bytes: u64,
    waiting: Vec<Sender<bool>>,
}

impl Round {
    /// Returns true if there may be more to do.
    fn run(self) -> Result<bool, EngineError> {
        let Round { tree, occasion, free_bytes, waiting } = self;
        let mark = |error: &EngineError| tree.mark_if_corrupt(error);
        if occasion != Occasion::Defragment {
            return tree.compact_on(occasion, free_bytes).inspect_err(mark);
        }

        let had_space = tree.defragment().inspect_err(mark);
        for reply in waiting {
            // The requester may have stopped waiting.
            let _ = reply.send(matches!(had_space, Ok(true)));
        }
        had_space
    }
}

impl Merger {
    pub(super) fn use_thread(&mut self) {
        self.has_thread = true;
    }

    /// Begins a round, or waits briefly for the running round. Returns true if there may be more to
    /// do.
    pub(super) fn advance(&mut self, tree: &Tree, free_bytes: u64) -> Result<bool, EngineError> {
        if self.running.is_some() { self.wait_a_step() } else { self.begin(tree, free_bytes) }
    }

    fn wait_a_step(&mut self) -> Result<bool, EngineError> {
        let Some(Running { result, .. }) = &mut self.running else {
            return Ok(false);
        };
        match result.get_mut().recv_timeout(STEP) {
            Err(RecvTimeoutError::Timeout) => Ok(true),
            ended => {
                self.running = None;
                match ended.expect("a panic ends the process") {
                    Err(error) if error.is_no_space() => Ok(self.needs_another_round),
                    more => Ok(more? || self.needs_another_round),
                }
            }
        }
    }

    fn begin(&mut self, tree: &Tree, free_bytes: u64) -> Result<bool, EngineError> {
        let waiting = std::mem::take(&mut self.waiting);
        let occasion = if waiting.is_empty() {
            self.review.take().unwrap_or(Occasion::Batch)
        } else {
            Occasion::Defragment
        };
        self.needs_another_round = false;

        // Prepare the round for the caller's thread, which is used if there is no background
        // thread. There the round blocks checkpoints, so it must be short. It therefore doesn't
        // sleep between its writes. It also reports no free space, because free space lets the
        // policy postpone merges and then run a large one.
        let round = Round { tree: tree.clone(), occasion, free_bytes: 0, waiting };
        if self.has_thread {
            tree.allow_pauses(occasion != Occasion::Defragment);
            let (done, result) = channel();
            let background_round = Round { free_bytes, ..round.clone() };
            if std::thread::Builder::new()
                .name("merges".into())
                .spawn(move || drop(done.send(background_round.run())))
                .is_ok()
            {
                self.running = Some(Running { tree: round.tree, result: result.into() });
                return Ok(true);
            }
        }

        tree.allow_pauses(false);
        round.run()
    }

    pub(super) fn on_checkpoint(&mut self) {
        self.needs_another_round = true;
    }

    pub(super) fn request_review(&mut self, tree: &Tree) {
        self.review = Some(Occasion::Review { added_bytes: tree.take_added_bytes() });
        self.needs_another_round = true;
    }

    pub(super) fn request_defragmentation(&mut self, reply: Sender<bool>) {
        self.waiting.push(reply);
        self.needs_another_round = true;
        self.hurry();
    }

    fn hurry(&self) {
        self.running.iter().for_each(|running| running.tree.allow_pauses(false));
    }

    /// Waits until the running round has ended. Returns early if the round is rewriting the whole
    /// tree, because that takes too long to wait for.
    pub(super) fn finish_unless_rewriting(&mut self) -> Result<(), EngineError> {
        self.hurry();
        while self.running.as_ref().is_some_and(|running| !running.tree.is_rewriting()) {
            self.wait_a_step()?;
        }
        Ok(())
    }

    /// Waits for the running round.
    pub(super) fn finish(&mut self) -> Result<bool, EngineError> {
        self.hurry();
        self.running.take().and_then(|running| running.result.into_inner().recv().ok()).unwrap_or(Ok(false))
    }
}

impl Drop for Merger {
    fn drop(&mut self) {
        // Ignore an error. If it is permanent, the next start encounters it again.
        let _ = self.finish();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lsm::options::Options;

    /// How often a rewrite of 5 MB pauses.
    fn pauses(name: &str, prepare: impl Fn(&mut Merger)) -> u64 {
        let folder =
            std::env::current_exe().unwrap().with_file_name(format!("paced-{name}-{}", std::process::id()));
        let tree = Tree::open(&folder, Options::default(), 8).unwrap();
        for _ in 0..2 {
            tree.write((0..=u8::MAX).map(|key| (vec![key], Some(vec![7; 20_000])))).unwrap();
        }
        tree.take_added_bytes();

        let mut merger = Merger::default();
        merger.request_review(&tree);
        prepare(&mut merger);
        while merger.advance(&tree, u64::MAX).unwrap() {}
        assert!(tree.bytes() < 6_000_000, "the space hasn't come back");

        tree.remove_obsolete_tables();
        std::fs::remove_dir_all(folder).unwrap();
        tree.pauses()
    }

    #[test]
    fn a_rewrite_pauses_at_each_sync_unless_somebody_waits_for_it() {
        assert_eq!(pauses("review", Merger::use_thread), 2, "it isn't paced");
        assert_eq!(pauses("no-thread", |_| {}), 0, "checkpoints wait for its pauses");

        let defragment = |merger: &mut Merger| {
            merger.use_thread();
            merger.request_defragmentation(channel().0);
        };
        assert_eq!(pauses("defragment", defragment), 0, "an operator waits for its pauses");
    }
}
