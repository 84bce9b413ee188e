//! The Paxos core, part 1 of 12: the whole algorithm in outline.
//!
//! Synod replicates a log with Multi-Paxos (Lamport, "Paxos Made Simple", 2001). The log consists
//! of *slots*, numbered from 1. Paxos chooses one *value* for each slot. A value is a batch of
//! client commands, or a *no-op*, which fills a slot and changes nothing.
//!
//! Processes may crash and restart, and messages may be lost, duplicated, delayed or reordered.
//! A disk must keep what it has synced, and no process lies. Nothing in the core depends on clocks.
//!
//! # Roles and messages
//!
//! *Proposers* order commands, and store nothing on disk. *Acceptors* vote, and store their
//! promises and votes on disk. *Learners* apply the chosen values, and answer clients.
//!
//! | step | from, to | message | meaning |
//! |---|---|---|---|
//! | Phase 1a | proposer, acceptors | `Prepare` | I want to lead in this ballot. |
//! | Phase 1b | acceptor, proposer | `Promise` | I will vote in no lower ballot. Here are my votes. |
//! | Phase 2a | leader, acceptors | `Accept` | Vote for these values in these slots. |
//! | Phase 2b | acceptor, leader | `Accepted` | I have voted in these slots. |
//! | refusal | acceptor, proposer | `Nack` | I have promised a higher ballot. |
//! | learning | leader, learners | `Chosen` | These values are chosen. |
//! | reading | learner, acceptors | `QuorumRead` | Which is the highest slot that you have voted in? |
//!
//! A *ballot* is one attempt of one proposer to lead. Phase 1 runs once per ballot, for all slots.
//! A proposer that has the promises of a Phase-1 quorum is the *leader* of its ballot. A value is
//! *chosen* when a Phase-2 quorum has voted for it in the same slot and ballot, whether or not any
//! process knows that yet.
//!
//! # Why two values can't be chosen for a slot
//!
//! Suppose that the value v is chosen in ballot b. Then every higher ballot that proposes a value
//! for this slot proposes v. The proof is by induction over the higher ballots. Let c be one.
//!
//! 1. A Phase-1 quorum has promised c, and a Phase-2 quorum has voted for v in b. Such quorums
//!    always share an acceptor.
//! 2. That acceptor voted in b before it promised c, because it refuses b afterwards. It synced
//!    the vote, so its promise reports that vote, or a later one in the same slot.
//! 3. The leader of c proposes the value of the reported vote with the highest ballot. That ballot
//!    is at least b. It is also below c, because the votes were reported before c proposed
//!    anything. If it is b, the value is v, because a ballot has one leader, which proposes one
//!    value per slot. If it is higher, the value is v by induction.
//!
//! In step 2, an acceptor may instead report that the slot is already known to be chosen. The
//! leader then proposes no new value for that slot. It may only fetch the chosen value, and resend
//! that to acceptors that lack it. Part 6 explains this *held prefix*.
//!
//! A client's write is acknowledged only after a learner has applied its slot, and so only after it
//! is chosen. Part 12 builds on this to show that no read is stale.
//!
//! # Reading order
//!
//! | part | file under `crates/` | subject |
//! |---|---|---|
//! | 2 | `protocol/src/ids/ballot.rs` | the order of ballots |
//! | 3 | `protocol/src/quorum.rs`, `protocol/src/membership/roster/counting.rs` | quorums |
//! | 4 | `protocol/src/role/write_ahead.rs` | syncing before sending |
//! | 5 | `acceptor/src/voting.rs` | Phases 1b and 2b |
//! | 6 | `acceptor/src/durable/votes.rs` | an acceptor's state, and its held prefix |
//! | 7 | `proposer/src/election/ballots.rs` | picking a ballot |
//! | 8 | `proposer/src/election/phase1.rs` | collecting promises |
//! | 9 | `proposer/src/election/safe_value.rs` | what a new leader must propose |
//! | 10 | `proposer/src/leader/phase2.rs` | proposing values, and counting votes |
//! | 11 | `learner/src/replication/log/in_order.rs` | applying slots in order |
//! | 12 | `learner/src/read/quorum_read/rounds.rs` | linearizable reads |
//!
//! # What the core trusts
//!
//! The code around these files decides when to campaign, what to batch and when to retransmit. It
//! may delay or drop a message, as the network may, but the state of the core is private. That code
//! must do these things right:
//!
//! - Start Phase 2 only once per ballot, with the result of that ballot's Phase 1.
//! - Pass in the right rosters, in which the core counts quorums.
//! - Put each value into an Accept unchanged, also one that was fetched from another acceptor.
//! - Call `Durable::apply`, which accepts any record, only for recovery.
//! - Raise the floor only over chosen slots, because the held prefix rises with it.
//! - Load the right value for a vote that stays on disk, and stop an acceptor that can't read a
//!   vote above its held prefix.
//!
//! The second chapter in `deploy/docs/architecture.md` lists the files that do the last two, and
//! those that fetch values and change rosters.
//!
//! # What a first reading can skip
//!
//! The core mentions some extensions. Each item says how to read the code without one of them.
//!
//! - **Reconfiguration.** A *roster* lists the members. Assume that it never changes: `rosters.now`
//!   is the only roster, and `rosters.next` is `None`.
//! - **Log truncation.** Acceptors discard the slots below the *floor*, which are chosen and saved
//!   by learners. Assume that the floor stays at slot 1.
//! - **Detection of rolled-back disks.** A disk's *position* is the number of records that it has
//!   synced. A disk that reports a lower position than before has forgotten votes, and isn't
//!   counted. Assume that `rolled_back_from` always returns `None`.
//! - **Restores.** In a cluster that was formed for a restore, every leader calls `fill_first_slot`
//!   with the same marker value. Slot 1 then never has any other value, not even a no-op. Assume
//!   that this function isn't called.
//! - **Limits on memory and disk.** A promise is sent in *chunks*. Old values stay on disk, and are
//!   loaded into a message just before it leaves. An acceptor doesn't cast a vote that doesn't fit
//!   on its disk. Assume that every promise has one chunk, that every value is in memory, and that
//!   every vote fits.
//!
//! Ids such as S4 and M5 name the rules in `deploy/docs/specification.md`.
