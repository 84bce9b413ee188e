//! Counts faults and rare paths over all runs. A batch that never took one of the rare paths proves
//! less than it seems, so it says so.

use std::fmt;

macro_rules! counters {
    ($(#[$doc:meta])* $visible:vis enum $kind:ident; $($name:ident: $text:literal;)+) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        $visible enum $kind {
            $(#[doc = $text] $name,)+
        }

        impl $kind {
            /// Every counter.
            $visible const ALL: &'static [$kind] = &[$($kind::$name,)+];

            /// The counter's name in reports.
            $visible fn text(self) -> &'static str {
                match self { $($kind::$name => $text,)+ }
            }
        }
    };
}

counters! {
    /// Something that is counted.
    pub enum Happening;

    AcceptorCrash: "acceptors crashed";
    ProposerCrash: "proposers crashed";
    LearnerCrash: "learners crashed";
    ClientCrash: "clients crashed";
    Stopped: "processes stopped in order";
    ClientLeft: "clients that closed their session";
    AllCrash: "all servers crashed at once";
    PowerLoss: "losses of power";
    PowerLossInWrite: "losses of power during a disk operation";
    PieceLost: "unsynced pieces lost";
    PieceKept: "unsynced pieces kept";
    TornWrite: "torn writes";
    InterruptedRecovery: "recoveries cut short by a loss of power";
    DiskError: "failed writes and syncs";
    FullDisk: "votes refused, and processes ended, for lack of disk space";
    FullDiskRecovery: "restarts refused for a full disk";
    Ambushed: "processes hit at a chosen moment";
    ChangeOutlastsFaults: "changes of members under way when the faults ended";
    SlowDisk: "slow disks";
    RotRefused: "rotten journals refused";
    RotHarmless: "bit flips without harm";
    DiskWentBack: "disks restored from an old copy";
    WentBackEnds: "acceptors that ended themselves because their disk was an old copy";
    DiskReplaced: "disks replaced";
    ChangeUnderWay: "answers that a change of members is under way";
    CountedInBoth: "ballots that counted in old and new members";
    MembersChanged: "other members in force";
    EditDone: "changes of members done";
    RemovedEnds: "removed acceptors that ended themselves";
    RemovedLearnerEnds: "removed learners that ended themselves";
    Moved: "members moved to a new address";
    AllMoved: "all servers started at other addresses";
    AllRestarted: "all servers stopped and started at once";
    OtherAtAddress: "calls that reached another process";
    CertificateRefused: "calls that failed for a certificate";
    NamesakeRefused: "namesakes found out by a call back";
    CheckpointUnread: "reads of a checkpoint that failed once";
    ReadFailed: "reads of a vote that failed once";
    OldDiskBack: "old disks put in again";
    StrangerVotes: "votes of disks that are no members";
    PositionKept: "records of how far other disks have come";
    Checkpoint: "checkpoints made";
    CheckpointOfChanges: "checkpoints of changes alone";
    StoreRecovered: "learners that continued from a checkpoint";
    TreeRecovered: "learners that continued from an LSM tree";
    OlderCheckpoint: "learners that continued from an older checkpoint, the newer one damaged";
    StoreRotFound: "rotten checkpoints set aside";
    StoreFull: "checkpoints for which the disk was full";
    StoreLost: "learners' disks lost";
    LastStoreLeft: "losses after which one learner's disk had what acceptors dropped";
    StoreAudit: "checks of what a loss of power would leave of a learner's store";
    ObserverJoined: "observers started";
    SnapshotInstalled: "states installed from other learners";
    SnapshotSenderCrashed: "states installed though the learner that gave them had crashed";
    ReceiverCrashed: "states installed though the learner had crashed while it fetched one";
    SnapshotSenderChanged: "snapshots continued from another learner";
    SubscribedFar: "subscriptions that asked for no values";
    SubscribedLate: "subscriptions that asked for many values at a time";
    FetchBelowFloor: "fetches refused below the floor";
    FloorRaised: "floors raised";
    FloorsDiffer: "promises with floors that differ";
    RestartAboveFloor: "acceptors started with a floor";
    SegmentDropped: "journals that dropped segments";
    PinHeldFloor: "floors held by a pin";
    Pause: "pauses";
    Drift: "clocks that drift";
    PartitionFull: "partitions: full";
    PartitionMinority: "partitions: minority";
    PartitionOneWay: "partitions: one way";
    PartitionBridge: "partitions: bridge";
    PartitionRing: "partitions: ring";
    PartitionChained: "partitions: chained";
    PartitionPair: "partitions: one connection";
    Deposed: "leaders hit";
    HandedOver: "handovers of the lead";
    SlowLeaderGaveWay: "handovers by slow leaders";
    LeadTakenBack: "runs in which a preferred proposer took the lead back after the faults";
    Reset: "connections reset";
    Relayed: "proposals that a learner sent through a peer";
    SilentLeader: "clients whose connection to the leader fell silent";
    GivenUp: "silent connections given up";
    FarApart: "runs with round trips of 50 ms and more";
    NarrowBytes: "bytes of values on narrow links";
    NarrowBytesRepeated: "bytes of values on narrow links that their receiver was sent before";
    QueueFull: "messages dropped by the full queue of a narrow link";
    Progress: "reports of a transfer's progress";
    LargeBatch: "batches of 100 events and more";
    MessageLost: "messages lost";
    MessageCut: "messages lost in a partition";
    MessageHeldUp: "messages that came when a partition was over";
    MessageRepeated: "messages repeated";
    MessageLate: "messages late";
    PermanentDead: "runs that end with a dead minority";
    PermanentCut: "runs that end in a partial partition";
    LastingTopology: "runs that end with faults between sites";
    LastingLeftBehind: "such runs with a learner that can't catch up";
    LastingNoneFit: "such runs in which no proposer is fit, and one leads";
    LastingChoked: "such runs in which a leader behind a choked link gave way";
    LastingAllChoked: "such runs in which all links are choked, and the lead stays";
    LastingBacklog: "such runs in which a lease outlasts its caller's backlog";
    LastingWrite: "clients that had to get a write through such faults";
    LastingRead: "clients that had to get a read through such faults";
    SettledByAcceptor: "requests to settle a slot that an acceptor passed on";
    Election: "ballots that passed Phase 1";
    Preempted: "nacks";
    ChunkedPromise: "promises in several chunks";
    HeldIncomplete: "incomplete promises with a held prefix";
    VoteOverwritten: "votes overwritten by another value at a higher ballot";
    NoopChosen: "noops chosen";
    ValueChosen: "slots chosen";
    ChosenAgain: "chosen values voted for again at a higher ballot";
    CaughtUpSlot: "slots resent to lagging acceptors";
    FetchedByLeader: "values fetched by leaders";
    FetchedByLearner: "values fetched by learners from acceptors";
    FetchedFromPeer: "values fetched by learners from peers";
    Settled: "slots that a reader asked to settle";
    GroupSync: "syncs shared by several messages";
    SegmentMoved: "journal segments begun";
    TailRewritten: "recoveries that rewrote an unsealed tail";
    Audit: "checks of what a loss of power would leave of a journal";
    SessionOpened: "sessions opened";
    SessionExpired: "sessions expired";
    SessionsRefused: "sessions refused because there were too many";
    RetryDeduplicated: "retries answered from the reply table";
    CallFenced: "calls refused because they were outside the session's window";
    Forwarded: "commands forwarded by learners";
    Busy: "answers that said Busy";
    CallOk: "calls that ended ok";
    CallUnknown: "calls that ended as unknown";
    CallFailed: "calls that failed for certain";
    ReadOk: "linearizable reads";
    ReadStale: "stale reads";
    ConditionHeld: "puts whose condition held";
    ConditionFailed: "puts whose condition didn't hold";
    Transfer: "transfers between accounts";
    TransferFailed: "transfers whose conditions didn't hold";
    LeaseExpired: "leases that ended because nobody renewed them";
    ListInOnePart: "lists in one part";
    ListInParts: "lists in several parts";
    ListAtOlderRevision: "lists at an older revision";
    Swept: "tombstone collections";
    SweptOnDisk: "tombstone collections in an LSM tree";
    SweptWithAll: "tombstone collections in runs with an archive, expensive transactions, and new addresses";
    AppliedInCollection: "slots applied during a tombstone collection";
    TooManyKeys: "transactions refused for their number of keys";
    LeaseFull: "keys refused because their lease was full";
    TooManyLeases: "leases refused because there were too many";
    Compaction: "compactions";
    ListForgotten: "lists that ended early because their revision was forgotten";
    ChangeHeard: "changes that watchers heard of";
    ChangesInParts: "answers to watchers that ended within a revision";
    ChangesForgotten: "watchers that began anew because changes were forgotten";
    HistoryRecovered: "learners that started with their history";
    HistoryUnwritten: "failed writes of a learner's history";
    Restored: "moments restored from an archive";
    RestoredWithLease: "restored moments in which a key had a lease";
    RightsChanged: "changes of what a user may do";
    CallDenied: "calls and watches refused for want of a right";
    CallersReported: "reports to the leader of expensive transactions";
    WatchBeyondLimit: "watches refused for their user's memory";
    PutBeyondLimit: "puts refused at the limit of all bytes";
    Disaster: "recoveries from the survivors of a disaster";
    DisasterInChange: "recoveries during a change of members";
    DisasterComplete: "recoveries that proved that nothing is missing";
    DisasterUncertain: "recoveries that applied uncertain votes";
    DisasterStranded: "recoveries that left out votes after a gap";
    DisasterFromArchive: "recoveries that inferred the sessions of an archive";
    Healthy: "status answers within their limits";
}

counters! {
    /// What is counted of long timeouts and slow disks.
    pub(crate) enum Slowness;

    LongTimeout: "runs in which the lead moved at an election timeout of 2 s and more";
    SyncReported: "reports of a slow sync";
    DelayReported: "reports to clients that disks delay their calls";
    ProposersWaited: "steps in which an acceptor let proposers wait after a slow sync";
    Minority: "runs in which a ballot outlasts slow disks that no quorum needs";
    Quorum: "runs in which a ballot outlasts a quorum's syncs, longer than the election timeout";
    SuddenQuorum: "runs in which a ballot outlasts the onset of such syncs";
    LeaseKept: "renewed leases that lived on slow disks";
    LeaseEnded: "abandoned leases that ended on slow disks";
    Stalled: "renewed leases that outlived a stall of a quorum's disks";
    Hung: "runs in which calls are served while disks hang";
}

counters! {
    /// What is counted of raised limits.
    pub(crate) enum Growth;

    Raised: "raises of the limit of a value";
    TooEarly: "raises refused below cluster version 6";
    LargerValue: "puts that only a raised limit allows";
    TooLong: "puts refused at the limit of a value";
}

counters! {
    /// What is counted of corruption in running acceptors.
    pub(crate) enum Repair;

    Requested: "requests to truncate a corrupt journal";
    Completed: "corrupt journals repaired in place";
    Stopped: "acceptors stopped by a corrupt vote";
}

/// The names of all counters, in the order of their counts.
fn texts() -> impl Iterator<Item = &'static str> {
    Happening::ALL
        .iter()
        .map(|seen| seen.text())
        .chain(Slowness::ALL.iter().map(|seen| seen.text()))
        .chain(Growth::ALL.iter().map(|seen| seen.text()))
        .chain(Repair::ALL.iter().map(|seen| seen.text()))
}

/// Another name of [`Happening`].
pub type Seen = Happening;

/// The counters of one run or of many.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Coverage {
    counts: Vec<u64>,
}

impl Default for Coverage {
    fn default() -> Coverage {
        Coverage { counts: vec![0; texts().count()] }
    }
}

impl Coverage {
    /// Counts one occurrence.
    pub fn see(&mut self, seen: Happening) {
        self.add(seen, 1);
    }

    /// Like [`Coverage::see`].
    pub(crate) fn note(&mut self, seen: Slowness) {
        self.counts[Happening::ALL.len() + seen as usize] += 1;
    }

    /// Like [`Coverage::see`].
    pub(crate) fn note_growth(&mut self, seen: Growth) {
        self.counts[Happening::ALL.len() + Slowness::ALL.len() + seen as usize] += 1;
    }

    /// Like [`Coverage::see`].
    pub(crate) fn note_repair(&mut self, seen: Repair) {
        self.counts[Happening::ALL.len() + Slowness::ALL.len() + Growth::ALL.len() + seen as usize] += 1;
    }

    /// Counts several occurrences.
    pub fn add(&mut self, seen: Happening, count: u64) {
        self.counts[seen as usize] += count;
    }

    /// How often it was seen.
    pub fn count(&self, seen: Happening) -> u64 {
        self.counts[seen as usize]
    }

    /// What is remarkable about a run: how often each thing was seen, as an order of magnitude, and
    /// each two things that were seen together.
    pub fn features(&self) -> impl Iterator<Item = (usize, usize)> + '_ {
        let seen = |(_, count): &(usize, &u64)| **count > 0;
        self.counts.iter().enumerate().filter(seen).flat_map(move |(one, count)| {
            let others = self.counts[..one].iter().enumerate().filter(seen);
            let size = self.counts.len() + count.ilog2() as usize;
            others.map(move |(other, _)| (one, other)).chain([(one, size)])
        })
    }

    /// Adds another run's counts.
    pub fn merge(&mut self, other: &Coverage) {
        for (count, more) in self.counts.iter_mut().zip(&other.counts) {
            *count += more;
        }
    }

    /// The names of all counters that are still 0.
    pub fn unseen(&self) -> Vec<&'static str> {
        texts().zip(&self.counts).filter(|(_, count)| **count == 0).map(|(text, _)| text).collect()
    }

    /// The happenings among them.
    pub fn missing(&self) -> Vec<Happening> {
        Happening::ALL.iter().copied().filter(|seen| self.count(*seen) == 0).collect()
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (text, count) in texts().zip(&self.counts) {
            writeln!(f, "{count:>14}  {text}")?;
        }
        Ok(())
    }
}
