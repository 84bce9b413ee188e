//! Every state with every event, for both kinds of server.

use std::collections::BTreeSet;

use synod_protocol::{AcceptorId, ClusterId, DiskId, LearnerId, Profile};

use super::*;
use crate::composition::Twin;
use crate::like_etcd::MemberConfig;
use crate::like_etcd::decision::tests::home;
use crate::like_etcd::decision::{Content, Loading};
use crate::self_replacement::Finding;

/// `states | events | the next state, and the actions`. The first row that fits counts, and any
/// other pair changes nothing.
const TABLE: &str = "
ended | begin | Observing Do(Observe
file-ended | begin | Starting Do(Start(None
observing | nothing | Joining Do(AskSeeds(None
observing | home | Starting Do(Start(Some(Home
observing | moved | Checking Do(AskSeeds(Some
joining | announced | Joining Do(Start(Some(Announced
joining | voter | Ended End(Stop(LostVote(Empty
joining | unlisted | Ended End(Stop(NotAnnounced
joining | minority blocked mixed | Joining Wait
joining | timer | Joining Do(AskSeeds
joining forming restoring file-forming | changed | Ended End(Reopen
checking | announced voter | Ended End(Stop(LostVote(OtherOwner
checking | unlisted minority blocked mixed | Starting Do(Start(Some(Home
joining starting | old | Serving Do(Tend Do(AwaitForgotten Do(AwaitTwin Do(Serve Do(Look Do(AwaitRole
joining starting | sole | Listening Do(Tend Do(AwaitForgotten Do(AwaitTwin Do(Sleep Do(AwaitRole
joining starting | new | Forming Do(Tend Do(AwaitForgotten Do(AwaitTwin Do(AwaitClaim Do(Survey Do(AwaitRole
joining starting | load | Forming Do(Tend Do(CallRoll Do(Survey Do(AwaitRole
file-starting | old | Serving Do(Serve Do(AwaitTwin Do(AwaitRole
file-starting | new | Forming Do(Serve Do(AwaitTwin Do(AwaitClaim Do(Survey Do(AwaitRole
forming restoring file-forming | timer | Forming Do(Survey
forming restoring file-forming | claimed | Forming Do(AwaitClaim
forming restoring file-forming | begun prepared | Forming Do(Form
forming restoring file-forming | blocked | Forming Wait
forming file-forming | untouched | Forming Do(Sleep
restoring | untouched | Forming Do(Form
forming restoring | mixed | Lingering Do(Sleep
file-forming | mixed | Forming Wait
forming | done | Serving Do(Serve Do(Look
restoring | done | Loading Do(Load
file-forming | done | Serving
forming | without | Ended End(Stop(LostVote(LeftOut
restoring | without | Ended End(Stop(LoadOvertaken
lingering | timer | Ended End(Stop(Disagreement
loading | loaded | Ended End(Loaded
listening | timer | Listening Do(Settle
listening | settled unsettled dropped | Serving Do(Serve Do(Look
listening serving | forgotten | Ended End(Stop(Outdated
serving | listed | Serving Do(Propose Do(Look
serving | delisted | Serving Do(Settle
serving | empty | Explaining(Empty Cancel Do(Settle
serving | settled unsettled | Serving Do(Look
serving explaining | dropped | Ended End(Stop(Removed
explaining | settled unsettled | Ended End(Stop(LostVote(Halted
forming restoring listening serving file-forming file-serving | twin | Ended End(Stop(Twin
forming lingering listening serving | damaged last | Explaining(Halted Cancel Do(Settle
restoring loading | damaged last | Ended End(Stop(Role
file-forming file-serving | damaged | = Do(AwaitRole
file-forming file-serving | removed | = Do(AwaitReplacement Do(AwaitRole
forming restoring serving file-forming file-serving | replaced | Ended End(Stop(Replaced
file-forming file-serving | last | Ended End(Stop(Role
forming restoring lingering loading listening serving file-forming file-serving | failed displaced | Ended End(Stop(Role
forming restoring lingering loading listening serving file-forming file-serving | removed diverged | = Do(AwaitRole
forming restoring lingering loading listening serving file-forming file-serving | succeeded | = Do(LookAround Do(AwaitRole";

/// No task of a server with a cluster file yields these.
const OF_MEMBERS: &str = "sole load without forgotten listed delisted empty settled unsettled dropped";

fn event(name: &str, has_flags: bool) -> Event {
    let mut known = Known { is_replicated: true, ..home("member").record.known };
    known.list.members[0].id = 7;
    known.list.members[0].is_admitted = name != "announced";
    if ["unlisted", "delisted", "dropped"].contains(&name) {
        known.list.members.remove(0);
    }
    let mut moved = home("member");
    moved.record.known.list.members[0].peer_urls = vec!["http://old:1".into()];

    let report = Report { known: known.clone(), has_quorum: name != "minority", ..Report::default() };
    let found = |content| Event::Found(Found { content, loading: Loading::Nothing });
    let [own, caller] = [1, 2].map(|id| Profile::new(ClusterId(id)));
    let [acceptor, learner]: [NodeId; 2] = [AcceptorId(1).into(), LearnerId(1).into()];
    // The words must decide nothing.
    let stopped = |node, cause: HaltCause| {
        Event::RoleStopped(RoleStop { node, halt: cause.because("S13: M10: "), is_last: name == "last" })
    };

    match name {
        "begin" => Event::Begin,
        "nothing" => found(Content::Nothing),
        "home" => found(Content::Home(home("member"))),
        "moved" => found(Content::Home(moved)),
        "announced" | "voter" | "unlisted" | "minority" => Event::Seed("b:1".into(), report),
        "blocked" => Event::Blocked(Wait::Formation),
        "mixed" => Event::Blocked(Wait::Disagreement(String::new())),
        "old" | "sole" | "new" | "load" => Event::Started(Started {
            home: has_flags.then(|| home(name)),
            needs_formation: name == "new" || name == "load",
            is_load: name == "load",
            heal_after: None,
            listening_time: Some(Duration::from_secs(1)),
        }),
        "untouched" => Event::Surveyed(Founding::Untouched),
        "prepared" => Event::Surveyed(Founding::Prepared),
        "begun" => Event::Surveyed(Founding::Begun),
        "done" => Event::Surveyed(Founding::Done),
        "without" => Event::Surveyed(Founding::Without(report)),
        "claimed" => Event::Claimed(Claim { from: learner, caller, has_other_members: true }.into()),
        "loaded" => Event::Loaded,
        "listed" | "delisted" => {
            Event::Listed(known, Some(Formation::Open { disk: DiskId(1), cluster: own.id }))
        }
        "empty" => Event::Listed(known, Some(Formation::Empty)),
        "settled" | "dropped" => Event::Settled(Some(known)),
        "unsettled" => Event::Settled(None),
        "twin" => Event::Twin(Twin { own, caller }.into()),
        "forgotten" => Event::Forgotten,
        "failed" => stopped(learner, HaltCause::Failed),
        "damaged" => stopped(acceptor, HaltCause::LostVotes),
        "removed" | "last" => stopped(acceptor, HaltCause::Removed),
        "diverged" => stopped(learner, HaltCause::Diverged),
        "displaced" => stopped(acceptor, HaltCause::Displaced),
        "succeeded" => stopped(learner, HaltCause::Displaced),
        "replaced" => Event::Replaced("b:1".into()),
        "changed" => Event::DirectoryChanged,
        "timer" => Event::Timer,
        _ => panic!("no event {name}"),
    }
}

/// A machine that events have led into this state.
fn machine(state: &str) -> Machine {
    let way = match state.trim_start_matches("file-") {
        "ended" => "",
        "observing" => "begin",
        "joining" => "begin nothing",
        "checking" => "begin moved",
        "starting" => "begin home",
        "forming" => "begin home new",
        "restoring" => "begin home load",
        "lingering" => "begin home new mixed",
        "loading" => "begin home load done",
        "listening" => "begin home sole",
        "serving" => "begin home old",
        "explaining" => "begin home old damaged",
        _ => panic!("no state {state}"),
    };
    let flags = ["--name=a", "--initial-advertise-peer-urls=http://a:1", "--initial-cluster-state=existing"];
    let config = MemberConfig::read(&flags.map(String::from), &[].into()).unwrap();

    let mut machine = Machine::new((!state.starts_with("file-")).then(|| Intent::of(&config)));
    way.split_whitespace().for_each(|name| drop(step(&mut machine, 0, name)));
    machine
}

fn step(machine: &mut Machine, second: u64, name: &str) -> Vec<String> {
    let actions = machine.on(Duration::from_secs(second), event(name, machine.intent.is_some()));
    [format!("{:?}", machine.state)].into_iter().chain(actions.iter().map(|it| format!("{it:?}"))).collect()
}

#[test]
fn each_state_answers_each_event_as_the_table_says() {
    let cells = |line: &'static str| {
        Vec::from_iter(line.split('|').map(|cell| Vec::from_iter(cell.split_whitespace())))
    };
    let rows = Vec::from_iter(TABLE.trim().lines().map(cells));
    let all = |column: usize| BTreeSet::from_iter(rows.iter().flat_map(|row| row[column].clone()));

    for state in all(0) {
        for name in all(1) {
            if state.starts_with("file-") && OF_MEMBERS.split(' ').any(|other| other == name) {
                continue;
            }
            let mut machine = machine(state);
            let before = format!("{:?}", machine.state);
            let found = step(&mut machine, 0, name);

            let row = rows.iter().find(|row| row[0].contains(&state) && row[1].contains(&name));
            let expected = row.map_or(vec!["="], |row| row[2].clone());
            let fits = found
                .iter()
                .zip(&expected)
                .all(|(found, start)| found.starts_with(&start.replace('=', &before)));
            assert!(fits && found.len() == expected.len(), "{state} on {name}: {found:?}");
        }
    }
}

#[test]
fn s13_a_founder_that_is_called_forms_nothing_until_the_calls_end() {
    for (state, in_the_end) in [("forming", "End(Stop(LostVote(Claimed"), ("file-forming", "Wait(Claimed")] {
        let mut founder = machine(state);
        for (second, expected) in [(2, "Wait(Claimed"), (20, in_the_end)] {
            assert_eq!(step(&mut founder, second, "untouched")[1], "Do(Form)");
            step(&mut founder, second, "claimed");
            assert!(step(&mut founder, second, "untouched")[1].starts_with(expected), "{state} at {second}");
        }
    }
}

#[test]
fn s13_a_waiting_founder_keeps_its_memory_when_its_acceptor_notices_a_mount() {
    let mut founder = machine("forming");
    founder.intent.as_mut().unwrap().heal_after = Some(Duration::MAX);
    step(&mut founder, 0, "claimed");

    let halt = HaltCause::DirectoryLost.because("");
    let stop = RoleStop { node: AcceptorId(1).into(), halt, is_last: true };
    let actions = founder.on(Duration::ZERO, Event::RoleStopped(stop));
    assert!(matches!(actions[..], [Action::End(End::Reopen)]), "it exits: {actions:?}");

    for name in ["begin", "home", "new"] {
        step(&mut founder, 0, name);
    }
    assert_eq!(step(&mut founder, 60, "untouched")[1], "Wait(OtherMembers)");
}

#[test]
fn s13_a_prepared_founder_that_is_claimed_completes_only_the_claiming_cluster() {
    let mut founder = machine("forming");
    founder.intent.as_mut().unwrap().heal_after = Some(Duration::MAX);
    step(&mut founder, 0, "claimed");
    assert_eq!(step(&mut founder, 1, "prepared")[1], "Wait(OtherMembers)");
    assert!(founder.is_withdrawn());

    assert_eq!(step(&mut founder, 2, "begun")[1], "Do(Form)");
    step(&mut founder, 3, "claimed");
    assert!(!founder.is_withdrawn(), "its own cluster can't open its acceptor");
}

#[test]
fn only_a_corrupt_journal_or_an_overtaken_replacement_is_set_aside() {
    use HaltCause::*;
    let listed = DiskId(1);

    for state in ["starting", "file-starting"] {
        for cause in [Damaged, Removed, LostVotes, Unusable, Displaced, Failed, DirectoryLost, Misconfigured]
        {
            for replaces in [None, Some(listed), Some(DiskId(2))] {
                let mut machine = machine(state);
                let Event::Started(roles) = event("old", state == "starting") else { unreachable!() };
                let [.., last] = [
                    Event::Started(Started { heal_after: Some(Duration::MAX), ..roles }),
                    Event::RoleStopped(RoleStop {
                        node: AcceptorId(1).into(),
                        halt: cause.because(""),
                        is_last: false,
                    }),
                    Event::Examined(Finding {
                        disk: crate::self_replacement::OwnDisk::Silent,
                        replaces,
                        corrupt: None,
                        has_changed: false,
                    }),
                    Event::Confirmed(Ok(listed)),
                ]
                .map(|event| machine.on(Duration::ZERO, event));

                let expected = cause == Damaged || cause == Removed && replaces == Some(listed);
                assert_eq!(
                    matches!(last[..], [Action::Do(Task::SetAside(..))]),
                    expected,
                    "{state} {cause:?} {replaces:?}"
                );
            }
        }
    }
}
