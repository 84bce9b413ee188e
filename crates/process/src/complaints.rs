//! Counts what goes wrong with connections. Strangers can cause most of it, so it is seldom logged.

use std::time::Duration;

use tracing::warn;

/// Time until the same complaint is logged again.
const REPEAT: Duration = Duration::from_secs(10);

/// Complaints so far, by kind.
#[derive(Clone, Debug, Default)]
pub struct Complaints {
    /// Callers refused, or gone during the handshake.
    pub refused: Sparse,
    /// Connections closed because of bytes that aren't a message for this process.
    pub garbage: Sparse,
    /// Calls that another process made in our name.
    pub namesake: Sparse,
    /// Connections closed because the peer didn't answer.
    pub silent: u64,
}

impl Complaints {
    /// A caller was closed without a reply.
    pub fn note_refused(&mut self, now: Duration, why: &str) {
        if let Some(total) = self.refused.note(now) {
            warn!(%why, total, "refused a caller");
        }
    }
}

/// Counts a complaint, and lets it be logged once in ten seconds.
#[derive(Clone, Debug, Default)]
pub struct Sparse {
    count: u64,
    quiet_until: Duration,
}

impl Sparse {
    /// Counts one complaint. Returns the total if it should be logged.
    pub fn note(&mut self, now: Duration) -> Option<u64> {
        self.count += 1;
        (now >= self.quiet_until).then(|| {
            self.quiet_until = now + REPEAT;
            self.count
        })
    }

    /// Number of complaints.
    pub fn count(&self) -> u64 {
        self.count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn complaints_are_counted_and_seldom_logged() {
        let mut sparse = Sparse::default();
        let logged = [0, 1, 9, 10, 11, 30].map(|s| sparse.note(Duration::from_secs(s)));
        assert_eq!((logged, sparse.count()), ([Some(1), None, None, Some(4), None, Some(6)], 6));
    }
}
