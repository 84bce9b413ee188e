//! Lets a scrub (a background check for corruption) check the memory engine's checkpoint files, by
//! implementing [`Integrity`] for them. Any corrupt file is repaired by writing a new full
//! checkpoint from memory.

use std::sync::Arc;

use parking_lot::Mutex;
use synod_protocol::scrub::ScrubTarget;

use super::{CheckpointFile, format};
use crate::data_dir::{checkpoint_name, checkpoint_number};
use crate::integrity::{Integrity, Remedy};

#[derive(Clone, Debug, Default)]
pub(super) struct ChainIntegrity(Arc<Mutex<Chain>>);

#[derive(Debug, Default)]
struct Chain {
    numbers: Vec<u64>,
    corrupt: Option<u64>,
}

impl ChainIntegrity {
    /// Sets the files to check. Call this after `files` have become durable, but before the files
    /// that they replace are removed. Otherwise a scrub could report a removed file as corrupt.
    pub(super) fn set_chain(&self, files: &[CheckpointFile]) {
        let Chain { numbers, corrupt } = &mut *self.0.lock();
        *numbers = files.iter().map(|file| file.header.number).collect();
        corrupt.take_if(|number| !numbers.contains(number));
    }
}

impl Integrity for ChainIntegrity {
    fn targets(&self, remedy: Remedy) -> Vec<ScrubTarget> {
        if remedy != Remedy::Checkpoint {
            return Vec::new();
        }
        let target = |&number: &u64| ScrubTarget {
            name: checkpoint_name(number),
            verify: Box::new(move |file, size| format::verify(number, file, size)),
        };
        self.0.lock().numbers.iter().map(target).collect()
    }

    fn on_corrupt_file(&self, name: &str) -> bool {
        let mut chain = self.0.lock();
        let number = checkpoint_number(name).filter(|number| chain.numbers.contains(number));
        chain.corrupt = chain.corrupt.or(number);
        number.is_some()
    }

    fn corruption(&self) -> Option<(String, Remedy)> {
        Some((checkpoint_name(self.0.lock().corrupt?), Remedy::Checkpoint))
    }
}
