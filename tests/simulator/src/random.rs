//! The source of every choice of a run: one seed, split into independent streams.
//!
//! Each part of the world (plan, network, nodes, workload) draws from its own stream. So when a
//! fault is left out to reduce a failure, as little as possible changes elsewhere. The generator is
//! the one that ships.

use synod_protocol::random::Random as Generator;

/// A stream of choices.
pub(crate) struct Random(Generator);

impl Random {
    /// The stream called `stream` of a seed.
    pub(crate) fn new(seed: u64, stream: u64) -> Random {
        Random(Generator::new(Generator::new(Generator::new(seed).bits() ^ stream).bits()))
    }

    /// A number of 64 random bits.
    pub(crate) fn bits(&mut self) -> u64 {
        self.0.bits()
    }

    /// A number from `min` to `max`, both included; `min` if `max` isn't above it.
    pub(crate) fn between(&mut self, min: u64, max: u64) -> u64 {
        if max <= min { min } else { min + self.0.below(max - min + 1) }
    }

    /// A number below `end`, which must not be 0.
    pub(crate) fn below(&mut self, end: usize) -> usize {
        self.0.below(end as u64) as usize
    }

    /// True in `per_mille` of 1,000 cases.
    pub(crate) fn happens(&mut self, per_mille: u64) -> bool {
        per_mille > 0 && self.0.below(1000) < per_mille
    }

    /// A number from `min` to `max`, drawn evenly over orders of magnitude: small numbers are
    /// likelier.
    pub(crate) fn magnitude(&mut self, min: u64, max: u64) -> u64 {
        let (min, max) = (min.max(1), max.max(1));
        let octaves = u64::from(max.ilog2() - min.ilog2());
        let top = (min << self.between(0, octaves)).min(max);
        self.between(top, (top * 2).min(max))
    }

    /// One of the choices.
    pub(crate) fn pick<'a, T>(&mut self, choices: &'a [T]) -> &'a T {
        &choices[self.below(choices.len())]
    }

    /// Puts items in a random order.
    pub(crate) fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, self.below(last + 1));
        }
    }
}
