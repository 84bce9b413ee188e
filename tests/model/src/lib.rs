//! The exhaustive model: runs Synod's own role structs in small worlds, and visits every state of
//! these worlds (I1-I6, I8, I13).
//!
//! The model runs the `Acceptor`, `Proposer` and `Learner` that ship, through `Role` and
//! `Effects::release` ([`acceptor`], [`proposer`], [`learner`]). Messages are lost, repeated
//! and reordered. The timers that a world names fire at any moment. [`control`] says what becomes
//! of control messages. An acceptor's disk has durable and pending records, and a crash keeps any
//! prefix of the pending ones. A ghost ([`history`]) remembers what was ever voted for, asked for
//! and chosen, and checks every step. A panic of a role counts as a broken rule, with its text.
//!
//! | bound | where |
//! |---|---|
//! | acceptors, proposers, quorums, Phase 1s, slots, values, crashes, restarts, timers | [`world::Config`]; the worlds are in [`configurations`] |
//! | nothing else: no count, depth or time | [`explore`] |
//!
//! These reductions make states fewer. Each is followed by the reason why it loses nothing:
//!
//! 1. The pre-vote is one step (`proposer`): silence can be reported at any time, and pre-votes
//!    report only rounds.
//! 2. An acceptor handles a message and then syncs or crashes in one step: nobody sees it in
//!    between. With `batch`, states with pending records exist, and several messages share one
//!    sync.
//! 3. `lazy`: if handling a message sends nothing, it happens just before the step that shows its
//!    effect. Messages don't go away, so that is always possible (`events`).
//! 4. `forget`: refusals are lost, and messages that could only be refused or ignored are removed
//!    (`settle`). This relies on promises that never fall, which every step checks.
//! 5. `symmetry`: acceptors are alike (`symmetry`). Every cell is checked for roles that prefer an
//!    acceptor.
//!
//! A world that is small enough is explored with and without 3 and 4, and must show the same disks
//! and chosen values. Worlds for finding bugs ([`search`]) do without reductions that a bug makes
//! invalid. The number of states is fixed for each world. It changes with the roles: then check
//! why, and set the new number. Absent on purpose: liveness (the simulator checks it), truncation.
//!
//! In worlds with a reconfiguration, acceptors that joined run beside the members, and several
//! processes may have one acceptor's id. All of them get what is sent to that id, and each may
//! send: the old disk's process goes on. The ghost counts votes in the rosters in which the
//! ballot's leader counts, with a count of its own. Such worlds have more messages. So there
//! (`ordered`) the network is a queue from each node to each other one, as over a connection that
//! isn't made again. A node takes in everything that waits from a sender at once, and steps that
//! can't matter to others don't wait (`settle`).

#![cfg(test)]
#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

mod acceptor;
mod configurations;
mod control;
mod events;
mod explore;
mod history;
mod intern;
mod learnable;
mod learner;
mod model;
mod proposer;
mod search;
mod settle;
mod start;
mod step;
mod symmetry;
mod tables;
mod world;
mod worlds;
