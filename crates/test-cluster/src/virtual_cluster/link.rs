//! [`Link`]: the faults of the network between two hosts of a virtual cluster.

use std::time::Duration;

use synod_daemon::host::{Conditions, Host};

/// The way from one host to another. What is set here holds until it is mended, and only in this
/// direction, unless [`Link::both_ways`] comes first.
#[derive(Clone, Debug)]
pub struct Link {
    from: Host,
    to: Host,
    is_both_ways: bool,
}

impl Link {
    pub(super) fn new(from: Host, to: Host) -> Link {
        Link { from, to, is_both_ways: false }
    }

    /// The same link, and the way back too.
    #[must_use]
    pub fn both_ways(self) -> Link {
        Link { is_both_ways: true, ..self }
    }

    fn change(&self, change: impl Fn(&mut Conditions)) -> &Link {
        self.from.change_route(&self.to, &change);
        if self.is_both_ways {
            self.to.change_route(&self.from, &change);
        }
        self
    }

    /// Lets nothing through, and tells nobody. As with TCP, bytes wait for the link to be mended,
    /// no connection is made meanwhile, and those that exist end after ten seconds.
    pub fn cut(&self) -> &Link {
        self.change(|conditions| conditions.is_cut = true)
    }

    /// Delays each packet by this much, beyond the millisecond or two that it always takes.
    pub fn delay(&self, delay: Duration) -> &Link {
        self.change(|conditions| conditions.delay = delay)
    }

    /// Limits the bandwidth. The link's connections share it evenly.
    pub fn narrow(&self, bytes_per_s: u64) -> &Link {
        self.change(|conditions| conditions.bytes_per_s = Some(bytes_per_s))
    }

    /// Ends the cut, the delay and the limit.
    pub fn mend(&self) -> &Link {
        self.change(|conditions| *conditions = Conditions::default())
    }

    /// Breaks the connections between the two hosts, whoever made them. New ones can be made.
    pub fn reset(&self) -> &Link {
        self.from.reset_connections(&self.to);
        self
    }
}
