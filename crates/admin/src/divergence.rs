//! Implements `synod admin divergence`. All learners should have the same state at a given slot. If
//! they don't, this command shows how their states differ, and lets an operator declare one state
//! correct.
//!
//! Learners are compared by *digests*: a digest is a key's record with a hash in place of the
//! value.

use std::cmp::Ordering;
use std::collections::{BTreeMap, VecDeque};
use std::fmt::{self, Display, Formatter};

use bytes::Bytes;
use synod_protocol::message::{LearnerStatus, Status};
use synod_protocol::{Cluster, Control, KeyDigest, LearnerId, Slot};

use crate::chunk_fetcher::{ChunkFetcher, ChunkRequest, Pipeline};
use crate::membership;
use crate::rpc::{Connection, RpcError, STATUS_TIMEOUT};
use crate::scoped_cluster::ScopedCluster;

/// The maximum number of differing keys that are listed; further ones are only counted.
const MAX_LISTED: usize = 20;

/// The learners' reports about divergence, and the keys in which two of the learners differ.
#[derive(Debug)]
pub struct Divergence {
    learners: BTreeMap<LearnerId, Result<Learner, String>>,
    keys: Option<KeyComparison>,
}

/// One learner's report.
#[derive(Debug)]
struct Learner {
    status: LearnerStatus,
    /// The peers whose state differs from this learner's, each with the lowest slot at which a
    /// difference is known.
    differing: Vec<(LearnerId, Slot)>,
}

#[derive(Debug)]
struct KeyComparison {
    learners: [LearnerId; 2],
    /// The first differing keys, each with its digest on both learners. `None` means that the key
    /// is absent.
    listed: Vec<[Option<KeyDigest>; 2]>,
    /// The total number of differing keys.
    count: u64,
}

/// Why the learners couldn't be compared, or why no state was declared correct.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DivergenceError {
    /// The learner isn't a member of the cluster.
    #[error(
        "{0} is not a learner of this cluster; nothing was changed\nhint: `synod admin members` lists the learners"
    )]
    NoMember(LearnerId),
    /// A learner that is needed doesn't answer.
    #[error("{0} doesn't answer: {1}\nhint: start it, then run this command again")]
    NoAnswer(LearnerId, String),
    /// The learner hasn't applied the slot at which the states differ.
    #[error(
        "cannot trust {0}, because it hasn't applied slot {1}, where the states differ; nothing was changed\n\
         hint: if it is catching up, run this command again later"
    )]
    Behind(LearnerId, Slot),
    /// This learner still serves a different state, because it hasn't accepted the operator's
    /// decision.
    #[error(
        "{0} is still serving a different state, and could not be taken out of service: {1}. The learner named in \
         --trust still serves no clients"
    )]
    StillServing(LearnerId, String),
    /// No learner suspects divergence, so there is nothing to decide.
    #[error("no learner that answers suspects divergence; nothing was changed")]
    NoneSuspected,
}

/// Queries every learner. If the states of two learners differ, compares their keys.
pub async fn divergence(cluster: &Cluster) -> Result<Divergence, DivergenceError> {
    let cluster = &ScopedCluster::of(&membership::current_cluster(cluster).await);
    let mut found = Divergence { learners: query_all(cluster, &Control::AskDivergence).await, keys: None };
    let answers = |id: &LearnerId| found.learners.get(id).is_some_and(Result::is_ok);
    let pair = found.pairs().find(|pair| pair.iter().all(answers));
    if let Some(pair) = pair {
        found.keys = Some(compare_keys(cluster, pair).await?);
    }
    Ok(found)
}

/// Declares that the state of the learner `right` is correct. That learner serves clients again,
/// and the learners that differ from it halt. Returns the halted learners.
pub async fn trust(cluster: &Cluster, right: LearnerId) -> Result<Vec<LearnerId>, DivergenceError> {
    let cluster = &ScopedCluster::of(&membership::current_cluster(cluster).await);
    let found = Divergence { learners: query_all(cluster, &Control::AskDivergence).await, keys: None };
    match found.learners.get(&right).filter(|_| cluster.learners.contains_key(&right)) {
        None => return Err(DivergenceError::NoMember(right)),
        Some(Err(why)) => return Err(DivergenceError::NoAnswer(right, why.clone())),
        Some(Ok(_)) if !found.is_suspected() => return Err(DivergenceError::NoneSuspected),
        Some(Ok(learner)) => {
            let slots = found.learners.values().flatten().flat_map(|it| &it.differing).map(|(_, slot)| *slot);
            if let Some(slot) = slots.min().filter(|slot| learner.status.applied < *slot) {
                return Err(DivergenceError::Behind(right, slot));
            }
        }
    }

    let mut wrong: Vec<_> = found.pairs().filter(|pair| pair.contains(&right)).flatten().collect();
    wrong.retain(|id| *id != right);
    wrong.sort_unstable();
    wrong.dedup();

    // The differing learners are halted first, so that two states are never served at once.
    for id in &wrong {
        let serves = found.learners.get(id).is_some_and(|it| it.as_ref().is_ok_and(|it| !it.status.in_doubt));
        match query_one(cluster, *id, &Control::Trust(right)).await {
            Ok(learner) if serves && learner.differing.is_empty() => {
                return Err(DivergenceError::StillServing(*id, "a majority agrees with it".into()));
            }
            Err(why) if serves => return Err(DivergenceError::StillServing(*id, why)),
            // Ignore an error from a learner that wasn't found serving clients. If that learner
            // suspected divergence, it still does so after a restart, and so serves no client.
            Ok(_) | Err(_) => {}
        }
    }

    match query_all(cluster, &Control::Trust(right)).await.remove(&right) {
        Some(Err(why)) => Err(DivergenceError::NoAnswer(right, why)),
        Some(Ok(_)) | None => Ok(wrong),
    }
}

/// Sends `request` to one learner.
async fn query_one(cluster: &ScopedCluster, id: LearnerId, request: &Control) -> Result<Learner, String> {
    let connection = cluster.connect(id.into(), STATUS_TIMEOUT).await.map_err(|error| error.to_string())?;
    require_report(query(connection, request).await)
}

/// Sends `request` to every learner and observer.
async fn query_all(
    cluster: &ScopedCluster,
    request: &Control,
) -> BTreeMap<LearnerId, Result<Learner, String>> {
    let learners = cluster.learners.keys().chain(cluster.observers.keys()).copied();
    let poller = cluster.poller(learners, STATUS_TIMEOUT);
    let replies = poller.once(|connection| query(connection, request)).await;
    replies.into_iter().map(|(id, reply)| (id, require_report(reply))).collect()
}

/// Sends `request`, and returns the learner's report. Returns `None` if the process is no learner.
async fn query(mut connection: Connection, request: &Control) -> Result<Option<Learner>, RpcError> {
    let Status::Learner(status) = connection.status().await? else {
        return Ok(None);
    };
    let answers = |answer| if let Control::Divergence(peers) = answer { Some(peers) } else { None };
    Ok(Some(Learner { status, differing: connection.control(request, answers).await? }))
}

fn require_report(reply: Result<Option<Learner>, RpcError>) -> Result<Learner, String> {
    reply.map_err(|error| error.to_string())?.ok_or_else(|| "it isn't a learner".into())
}

/// The request for one page of key digests.
struct DigestRequest {
    /// The key after which the page begins; `None` for the first page.
    after: Option<Bytes>,
}

impl ChunkRequest for DigestRequest {
    /// The digests, and the cursor of the next page if there is one.
    type Chunk = (Vec<KeyDigest>, Option<Bytes>);

    async fn send(&mut self, learner: &mut Pipeline) -> Result<Self::Chunk, RpcError> {
        let answers =
            |answer| if let Control::Digests(page, next) = answer { Some((page, next)) } else { None };
        learner.connection().control(&Control::AskDigests(self.after.clone()), answers).await
    }
}

/// A paginated iterator over the digests of one learner's keys, in key order.
struct Digests {
    fetcher: ChunkFetcher,
    page: VecDeque<KeyDigest>,
    /// `None` after the last page.
    next: Option<DigestRequest>,
}

impl Digests {
    fn new(learner: LearnerId) -> Digests {
        let fetcher = ChunkFetcher::new(vec![learner], None, STATUS_TIMEOUT);
        Digests { fetcher, page: VecDeque::new(), next: Some(DigestRequest { after: None }) }
    }

    async fn peek(&mut self, cluster: &ScopedCluster) -> Result<Option<&KeyDigest>, DivergenceError> {
        while self.page.is_empty()
            && let Some(mut request) = self.next.take()
        {
            let answer = self.fetcher.fetch(cluster, &mut request).await;
            let (page, next) = answer
                .map_err(|error| DivergenceError::NoAnswer(self.fetcher.learner(), error.to_string()))?;
            (self.page, self.next) = (page.into(), next.map(|key| DigestRequest { after: Some(key) }));
        }
        Ok(self.page.front())
    }
}

/// Compares the keys of two learners with a merge join.
async fn compare_keys(
    cluster: &ScopedCluster,
    learners: [LearnerId; 2],
) -> Result<KeyComparison, DivergenceError> {
    let [mut left, mut right] = learners.map(Digests::new);
    let mut comparison = KeyComparison { learners, listed: Vec::new(), count: 0 };
    loop {
        let order = match (left.peek(cluster).await?, right.peek(cluster).await?) {
            (None, None) => return Ok(comparison),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some(left), Some(right)) => left.key.cmp(&right.key),
        };

        let pair = [(&mut left, order.is_le()), (&mut right, order.is_ge())]
            .map(|(side, has_key)| if has_key { side.page.pop_front() } else { None });
        if pair[0] != pair[1] {
            comparison.count += 1;
            if comparison.listed.len() < MAX_LISTED {
                comparison.listed.push(pair);
            }
        }
    }
}

impl Divergence {
    /// Whether a learner suspects divergence, and so serves no client.
    pub fn is_suspected(&self) -> bool {
        self.learners.values().flatten().any(|learner| learner.status.in_doubt)
    }

    /// Whether any learner has answered.
    pub fn has_answers(&self) -> bool {
        self.learners.values().any(Result::is_ok)
    }

    /// Every pair of a learner and a peer from which that learner differs.
    fn pairs(&self) -> impl Iterator<Item = [LearnerId; 2]> {
        let answers = self.learners.iter().filter_map(|(id, learner)| Some((*id, learner.as_ref().ok()?)));
        answers.flat_map(|(id, learner)| learner.differing.iter().map(move |(peer, _)| [id, *peer]))
    }
}

impl Display for Divergence {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        for (id, learner) in &self.learners {
            let Learner { status, differing } = match learner {
                Ok(learner) => learner,
                Err(why) => {
                    writeln!(f, "{id}: no answer: {why}")?;
                    continue;
                }
            };

            let LearnerStatus { applied, synced, keys, chain, .. } = status;
            write!(f, "{id}: applied {applied}, checkpoint {synced}, keys {keys}, hash chain {chain:016x}")?;
            differing
                .iter()
                .try_for_each(|(peer, slot)| write!(f, "; differs from {peer} at slot {slot} or before"))?;
            writeln!(f, "{}", if status.in_doubt { "; serves no client" } else { "" })?;
        }

        if self.learners.values().all(Result::is_err) {
            return Ok(());
        }
        if !self.is_suspected() {
            return writeln!(f, "no learner that answers suspects divergence");
        }

        if let Some(keys) = &self.keys {
            write!(f, "\n{keys}")?;
        }
        writeln!(
            f,
            "\nTo find the right state:\n\
             1. If there is a third learner, start it: the majority decides.\n\
             2. Restart each learner with this release. It applies the log again from its checkpoint, which repairs a fault \
             that came after the checkpoint.\n\
             3. Compare the keys above with what clients wrote, and read each host's logs for disk or memory errors and for \
             an older release.\n\
             Then name the learner with the right state: `synod admin divergence --trust LEARNER`"
        )
    }
}

impl Display for KeyComparison {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let [left, right] = self.learners;
        if self.count == 0 {
            return writeln!(
                f,
                "{left} and {right} have the same keys: they differ in sessions, leases, users or older changes"
            );
        }

        writeln!(
            f,
            "keys that differ between {left} and {right}: {} (one that is being written may differ too)",
            self.count
        )?;
        for pair in &self.listed {
            let key = pair.iter().flatten().next().map(|digest| digest.key.escape_ascii().to_string());
            writeln!(f, "  {}", key.unwrap_or_default())?;
            for (learner, digest) in self.learners.iter().zip(pair) {
                match digest {
                    None => writeln!(f, "    {learner}: absent")?,
                    Some(KeyDigest { stamp, value_bytes, value_hash, .. }) => writeln!(
                        f,
                        "    {learner}: modified at revision {}, version {}, {value_bytes} bytes, hash {value_hash:016x}",
                        stamp.modified, stamp.version
                    )?,
                }
            }
        }
        Ok(())
    }
}
