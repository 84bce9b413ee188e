//! Caches how many keys follow a page of a list, so that a paginated list counts each key once.
//!
//! In etcd, the response to a range with a limit includes the number of keys in the whole range.
//! Kubernetes requests one page after another at the same revision, so each response counts all the
//! remaining keys. A count needs a scan if the learner uses the disk engine, or if the revision
//! isn't the current one. Without this cache, such a list would take quadratic time.
//!
//! The keys at a revision never change (rule D14: a list shows one moment). So a new count follows
//! from an earlier count, by subtracting the keys in between. For example, if 9,500 keys follow the
//! first page, and the second page has 500 keys, then 9,000 keys follow the second page.

use std::collections::VecDeque;

use bytes::Bytes;
use parking_lot::Mutex;
use synod_client::{CallError, Client, Consistency, Failure, KeyRange, Revision};

/// The maximum number of cached counts.
const MAX_COUNTS: usize = 32;
/// The count of a range isn't cached if its two bounds together are longer than this.
const MAX_BOUND_BYTES: usize = 4 << 10;

/// The most recent counts of one Synod client, with the newest last.
#[derive(Debug, Default)]
pub(crate) struct CountCache(Mutex<VecDeque<Count>>);

/// The number of keys that a range had at a revision.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Count {
    cluster_generation: u64,
    revision: Revision,
    keys: KeyRange,
    count: u64,
}

impl Count {
    /// Whether the range of `later` is a suffix of this range, as `c..z` is of `a..z`. Both counts
    /// must also be for the same revision of the same cluster.
    fn has_suffix(&self, later: &Count) -> bool {
        (self.cluster_generation, self.revision) == (later.cluster_generation, later.revision)
            && self.keys.end == later.keys.end
            && self.keys.first <= later.keys.first
    }
}

impl CountCache {
    /// Counts `keys`, which are the unread rest of a range. `client` must have just read the
    /// beginning of that range at `revision`. That read proves that the user may read the range,
    /// and that the revision isn't compacted. A count from the cache checks neither for `keys`.
    pub(crate) async fn count_rest(
        &self,
        client: &Client,
        keys: KeyRange,
        revision: Revision,
        consistency: Consistency,
    ) -> Result<u64, CallError> {
        let mut rest = Count { cluster_generation: client.cluster_generation(), revision, keys, count: 0 };
        let count = |keys| count_at(client, keys, revision, consistency);
        let mut derived = None;
        if let Some(earlier) = self.nearest_before(&rest) {
            // This count can fail because the user has lost the permission to read the keys in
            // between. The whole rest is then counted instead.
            let between = count(KeyRange::range(earlier.keys.first, rest.keys.first.clone())).await;
            derived = between.ok().and_then(|between| earlier.count.checked_sub(between));
        }

        rest.count = match derived {
            Some(derived) => derived,
            None => count(rest.keys.clone()).await?,
        };
        self.insert(&rest);
        Ok(rest.count)
    }

    /// Among the cached counts whose ranges have `rest` as a suffix, returns the count whose range
    /// starts last.
    fn nearest_before(&self, rest: &Count) -> Option<Count> {
        let counts = self.0.lock();
        counts.iter().filter(|earlier| earlier.has_suffix(rest)).max_by_key(|it| &it.keys.first).cloned()
    }

    fn insert(&self, rest: &Count) {
        let KeyRange { first, end } = rest.keys.borrowed();
        if first.len() + end.map_or(0, <[u8]>::len) > MAX_BOUND_BYTES {
            return;
        }

        // The bounds are slices of larger messages. Copy them, so that the cache doesn't keep those
        // messages in memory.
        let keys = KeyRange { first: Bytes::copy_from_slice(first), end: end.map(Bytes::copy_from_slice) };

        let mut counts = self.0.lock();
        if counts.len() == MAX_COUNTS {
            counts.pop_front();
        }
        counts.push_back(Count { keys, ..rest.clone() });
    }
}

/// Counts keys at a revision that is known to exist. Every learner that has the revision returns
/// the same count, so a stale read is tried first. If the learner lacks the revision or refuses the
/// read, the read is repeated with `consistency`.
async fn count_at(
    client: &Client,
    keys: KeyRange,
    revision: Revision,
    consistency: Consistency,
) -> Result<u64, CallError> {
    match client.list(keys.clone()).at(revision).with(Consistency::Stale).count().await {
        Err(CallError::Failed(Failure::Future | Failure::Refused(_))) => {
            client.list(keys).at(revision).with(consistency).count().await
        }
        result => result,
    }
}

#[test]
fn a_count_is_derived_only_from_the_same_range_at_the_same_moment() {
    let count = |cluster_generation, revision, first: &'static str, end: &'static str| Count {
        cluster_generation,
        revision: Revision(revision),
        keys: KeyRange::range(first, end),
        count: 0,
    };
    let (cache, nearest) = (CountCache::default(), count(0, 5, "c", "z"));
    cache.insert(&count(0, 5, "a", "z"));
    cache.insert(&nearest);
    for other in [count(1, 5, "d", "z"), count(0, 6, "d", "z"), count(0, 5, "d", "y"), count(0, 5, "f", "z")]
    {
        cache.insert(&other);
    }
    assert_eq!(cache.nearest_before(&count(0, 5, "e", "z")), Some(nearest));
}
