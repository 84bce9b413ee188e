//! The worlds without bugs: each is explored to its end, breaks no rule, and shows everything that
//! makes its pass meaningful.

use crate::configurations as worlds;
use crate::explore::{Found, explore, lacking};
use crate::step::Goal::{self, *};
use crate::world::Config;

/// Explores a world, and compares its number of states with the known one. Another number means
/// that the roles or the bounds behave differently. Make sure that this is intended.
fn check(name: &str, config: Config, states: usize, needed: &[Goal]) -> Found {
    let found = explore(name, config);
    if let Some((_, story)) = &found.broken {
        panic!("{name}: {story}");
    }
    assert_eq!(lacking(&found, needed), [], "{name}: never seen, so its pass says little");
    assert_eq!(found.states, states, "{name} has another number of states than before");
    found
}

#[test]
#[ignore = "takes minutes; scripts/check.sh runs it"]
fn s1_to_s6_agreement_of_two_proposers_and_three_acceptors_in_three_ballots_and_two_slots_with_one_crash() {
    let needed = [
        Chosen,
        NoopChosen,
        ChosenAfterLeaderChange,
        MinorityVoteOverwritten,
        VoteKeptButNeverReported,
        HeldPrefixAdvanced,
    ];
    check("agreement", worlds::agreement(), 2_934_371, &needed);
}

#[test]
#[ignore = "takes minutes; scripts/check.sh runs it"]
fn s4_s6_flexible_quorums_of_four() {
    check("flexible 4/3/2", worlds::flexible_4_3_2(), 173_025, &[Chosen, ChosenAfterLeaderChange]);
}

#[test]
#[ignore = "takes minutes; scripts/check.sh runs it"]
fn s4_s6_flexible_quorums_of_three_where_one_vote_chooses() {
    let needed = [Chosen, NoopChosen, ChosenAfterLeaderChange, HeldPrefixAdvanced];
    check("flexible 3/3/1", worlds::flexible_3_3_1(), 208_887, &needed);
}

#[test]
#[ignore = "takes minutes; scripts/check.sh runs it"]
fn s5_restarted_proposers() {
    check(
        "restarts",
        worlds::restarts(),
        348_755,
        &[Chosen, ChosenAfterLeaderChange, RestartedProposerLeads, MinorityVoteOverwritten],
    );
}

#[test]
fn s2_several_messages_in_one_sync_and_any_prefix_of_them_kept() {
    let needed = [Chosen, PendingRecordLost, VoteKeptButNeverReported, TwoMessagesInOneSync];
    check("disk", worlds::disk(), 59_282, &needed);
}

#[test]
#[ignore = "takes minutes; scripts/check.sh runs it"]
fn s4_promises_in_chunks() {
    let needed = [Chosen, NoopChosen, ChosenAfterLeaderChange, PromiseInSeveralChunks];
    check("chunks", worlds::chunks(), 438_963, &needed);
}

#[test]
#[ignore = "takes minutes; scripts/check.sh runs it"]
fn s4_promises_in_chunks_above_a_held_prefix() {
    let needed = [Chosen, ChosenAfterLeaderChange, PromiseInSeveralChunks, SentAgain];
    check("chunks above held", worlds::chunks_above_held(), 206_045, &needed);
}

#[test]
#[ignore = "takes minutes; scripts/check.sh runs it"]
fn s6_s8_held_prefixes_catch_up_and_fetch() {
    let needed = [Chosen, ChosenAfterLeaderChange, HeldPrefixAdvanced, SlotResent, ValueFetched];
    check("catch_up", worlds::catch_up(), 1_535_693, &needed);
}

#[test]
#[ignore = "takes minutes; scripts/check.sh runs it"]
fn s6_slots_sent_again() {
    check("resending", worlds::resending(), 29_305, &[Chosen, ChosenAfterLeaderChange, SentAgain]);
}

#[test]
#[ignore = "takes minutes; scripts/check.sh runs it"]
fn s6_spares_asked_later() {
    check(
        "thrifty",
        worlds::thrifty(),
        4_096_460,
        &[Chosen, ChosenAfterLeaderChange, SparesAsked, SpareAskedAtOnce],
    );
}

#[test]
#[ignore = "takes minutes; scripts/check.sh runs it"]
fn s6_held_prefixes_stated_by_heartbeats() {
    let needed = [Chosen, NoopChosen, ChosenAfterLeaderChange, HeldPrefixAdvanced];
    check("holding", worlds::holding(), 267_597, &needed);
}

#[test]
#[ignore = "takes minutes; scripts/check.sh runs it"]
fn s4_s11_floors_rise_while_leaders_change_and_acceptors_crash() {
    let needed = [Chosen, ChosenAfterLeaderChange, FloorRaised, FloorPassedHeldPrefix, FloorPromised];
    check("truncating", worlds::truncating(), 932_821, &needed);
}

#[test]
fn s4_s5_a_leader_hands_over_to_a_preferred_proposer() {
    let needed = [Chosen, ChosenAfterLeaderChange, HandedOver, HeldValueProposed];
    check("handover", worlds::handover(), 5_182, &needed);
}

#[test]
fn s10_reads_of_what_a_dead_leader_left_settle_it() {
    let needed = [Chosen, NoopChosen, ReadAnswered, ReadAfterSettle, ReadOfNewValue];
    check("settling", worlds::settling(), 12_360, &needed);
}

#[test]
fn s10_reads_at_one_learner_see_what_another_has_replied() {
    check("reading", worlds::reading(), 15_659, &[Chosen, ReadAnswered, ReadOfNewValue]);
}

#[test]
#[ignore = "takes minutes; scripts/check.sh runs it"]
fn s10_reads_of_a_restarted_learner() {
    check("rereading", worlds::rereading(), 123_666, &[Chosen, ReadAnswered, ReadOfNewValue]);
}

#[test]
#[ignore = "takes minutes; scripts/check.sh runs it"]
fn s6_s7_no_fetched_value_is_one_that_was_overruled() {
    check("overruled", worlds::overruled(), 6_705, &[Chosen, HeldPrefixAdvanced, LearnerCaughtUp]);
}

/// The reductions in the other worlds hide no disk and no chosen value: a small enough world is
/// explored with and without them.
#[test]
fn reductions_lose_nothing_that_shows() {
    let whole = Config { collect: true, ..worlds::unreduced() };
    let reduced = Config { lazy: true, forget: true, ..whole.clone() };
    let whole = check("unreduced", whole, 154_155, &[Chosen, NackedLeaderStepsDown, ChosenAfterLeaderChange]);
    let reduced = check("reduced", reduced, 104, &[Chosen, ChosenAfterLeaderChange]);
    assert!(
        whole.collected == reduced.collected,
        "{} and {}",
        whole.collected.len(),
        reduced.collected.len()
    );
}

#[test]
fn m1_m8_reads_see_what_new_members_have_chosen() {
    let needed = [Chosen, NewDiskCounts, ReadAnswered, ReadOfNewValue];
    check("succeeded", worlds::succeeded(), 34_967, &needed);
}

/// What every world shows that has a reconfiguration during a change of leader.
const CHANGE: [Goal; 4] = [Chosen, CountedInBoth, NextRosterFound, NextRosterInForce];

#[test]
#[ignore = "takes minutes; scripts/check.sh runs it"]
fn m2_m6_an_acceptor_is_replaced_while_leaders_change() {
    let needed = [&CHANGE[..], &[ChosenAfterLeaderChange, NewDiskCounts, OldDiskVotesOn]].concat();
    check("replaced", worlds::replaced(), 450_504, &needed);
}

#[test]
#[ignore = "takes minutes; scripts/check.sh runs it"]
fn m1_an_acceptor_gets_a_new_disk_while_the_old_one_goes_on_under_its_name() {
    check("renewed", worlds::renewed(), 749_567, &[&CHANGE[..], &[NewDiskCounts, OldDiskVotesOn]].concat());
}

#[test]
#[ignore = "takes minutes; scripts/check.sh runs it"]
fn m2_m6_two_leaders_are_asked_for_other_members() {
    check("rivals", worlds::rivals(), 558_564, &[&CHANGE[..], &[NewDiskCounts]].concat());
}

#[test]
#[ignore = "takes minutes; scripts/check.sh runs it"]
fn m4_m5_three_acceptors_become_four() {
    check("growing", worlds::growing(), 401_106, &[&CHANGE[..], &[NewDiskCounts]].concat());
}

#[test]
#[ignore = "takes minutes; scripts/check.sh runs it"]
fn m4_m5_four_acceptors_become_three() {
    check("shrinking", worlds::shrinking(), 507_120, &[&CHANGE[..], &[OldDiskVotesOn]].concat());
}

#[test]
#[ignore = "takes minutes; scripts/check.sh runs it"]
fn m5_promises_in_chunks_while_members_leave() {
    let needed = [&CHANGE[..], &[PromiseInSeveralChunks]].concat();
    check("shrinking in chunks", worlds::shrinking_in_chunks(), 294_652, &needed);
}
