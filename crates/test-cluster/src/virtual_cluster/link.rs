//! [`Link`]: injects network faults between two hosts of a virtual cluster.

use std::time::Duration;

use synod_daemon::host::{Conditions, Host};

/// The network link from one host to another. A fault lasts until it is repaired with `mend` or
/// `VirtualCluster::heal`. It affects only this direction, unless [`Link::both_ways`] is called
/// first.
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

    /// Makes later faults and repairs affect both directions of the link.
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

    /// Partitions the link silently: nothing gets through, and neither host gets an immediate
    /// error. As with TCP, sent bytes wait until the link is repaired, no new connection is
    /// established, and existing connections time out after ten seconds.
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

    /// Repairs the link: removes the partition, the delay and the bandwidth limit.
    pub fn mend(&self) -> &Link {
        self.change(|conditions| *conditions = Conditions::default())
    }

    /// Breaks all connections between the two hosts, regardless of which host opened them. New
    /// connections can still be opened.
    pub fn reset(&self) -> &Link {
        self.from.reset_connections(&self.to);
        self
    }
}
