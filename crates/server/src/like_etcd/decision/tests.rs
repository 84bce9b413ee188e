//! Every content of a data directory, beside every load, with every kind of flags.

use anyhow::anyhow;
use synod_gateway::member_list::MemberList;
use synod_protocol::ClusterId;

use super::*;

/// The decisions without a load. `lost` is a forced start that has found no quorum.
const TABLE: &str = "
content     new              existing         force            lost
nothing     Form             Join             Form             Form
unformed    Resume           Resume           NoteForce        NoteForce
left-out    Resume           AbandonFormation NoteForce        NoteForce
other-flags AbandonFormation AbandonFormation AbandonFormation AbandonFormation
hides       AbandonFormation AbandonFormation AbandonFormation AbandonFormation
member      Resume           Resume           Force            Force
legacy      Resume           Resume           Force            Force
forced      NoteForce        NoteForce        Resume           Force
unsaved     Resume           Resume           Force            Force
sole        Resume           Resume           NoteForce        Force
outdated    Refuse(Outdated  Refuse(Outdated  Force            Force
removed     Refuse(Removed   Refuse(Removed   Force            Force
peers       Refuse(OtherOwn  Refuse(OtherOwn  Force            Force
restored    Load             Load             Load             Load
etcds       Refuse(Unusable  Refuse(Unusable  Refuse(Unusable  Refuse(Unusable
unreadable  Refuse(Unusable  Refuse(Unusable  Refuse(Unusable  Refuse(Unusable
";

pub(crate) fn home(kind: &str) -> Box<Home> {
    let entry = |name: &str| Entry {
        name: name.into(),
        peer_urls: vec![format!("http://{name}:1")],
        ..Entry::default()
    };
    let names = if ["sole", "unsaved", "outdated"].contains(&kind) { &["a"][..] } else { &["a", "b"] };
    let mut record = Record::default();
    record.known.list = MemberList::of_founders(1, names.iter().copied().map(entry).collect());
    record.known.cluster =
        (!["unformed", "left-out", "other-flags", "legacy"].contains(&kind)).then_some(ClusterId(1));
    record.number = if kind == "peers" { 2 } else { 1 };
    record.formation = (kind == "other-flags").into();
    record.was_forced = kind.starts_with("forced");
    record.source = kind.split_once(':').map(|(_, source)| source.into());
    record.stage = match kind.split(':').next().unwrap() {
        "left-out" => Stage::LeftOut,
        "outdated" => Stage::Outdated,
        "removed" => Stage::Removed,
        "loaded" => Stage::Loaded,
        _ => Stage::Begun,
    };
    let record = serde_json::from_str(&serde_json::to_string(&record).unwrap()).unwrap();
    Home {
        is_legacy: kind == "legacy",
        has_unsaved_members: kind == "unsaved",
        ..Home::new("".into(), record)
    }
    .into()
}

fn decision(content: &str, loading: &str, flags: &str) -> String {
    let content = match content {
        "nothing" => Content::Nothing,
        "hides" => Content::HidesLegacy,
        "restored" => Content::Restored(RestoredMember { fingerprint: "this".into(), ..Default::default() }),
        "etcds" => Content::UsedByEtcd(anyhow!("")),
        "unreadable" => Content::Unreadable(anyhow!("")),
        kind => Content::Home(home(kind)),
    };
    let loading = match loading {
        "" => Loading::Nothing,
        "bare" => Loading::WithoutRecord,
        "unreadable" => Loading::Unreadable(anyhow!("")),
        kind => Loading::Begun(home(kind)),
    };
    let intent = Intent {
        joins: flags == "existing",
        forces: flags == "force" || flags == "lost",
        lacks_quorum: flags == "lost",
        name: "a".into(),
        peer_urls: vec!["http://a:1".into()],
        formation: Some(0),
        ..Intent::default()
    };
    match decide(Found { content, loading }, &intent) {
        Decision::Load(_, Some(_)) | Decision::Force(_, Some(_)) => "goes on".into(),
        Decision::Tidy(chore) => format!("{chore:?}"),
        decision => format!("{decision:?}"),
    }
}

#[test]
fn each_directory_and_each_flag_has_its_decision() {
    let table = Vec::from_iter(TABLE.trim().lines().map(|line| Vec::from_iter(line.split_whitespace())));
    let loads = [
        "",
        "bare",
        "unreadable",
        "begun:this",
        "forced:this",
        "begun:other",
        "forced:own state",
        "loaded:this",
        "loaded:own state",
    ];
    for row in &table[1..] {
        for (&flags, &alone) in table[0].iter().zip(row).skip(1) {
            for loading in loads {
                let expected = match (row[0], loading, flags) {
                    (_, "", _) => alone,
                    ("etcds", ..) | (_, "unreadable", _) => "Refuse(Unusable",
                    ("restored", "loaded:own state", _) => "AbandonLoad",
                    (_, "loaded:this" | "loaded:own state", _) => "Install",
                    ("unreadable", ..) => "Refuse(Unusable",
                    ("restored", "begun:this", "new" | "existing")
                    | ("restored", "forced:this", "force" | "lost") => "goes on",
                    (_, "forced:own state", _) if alone == "Force" => "goes on",
                    _ => "AbandonLoad",
                };
                let found = decision(row[0], loading, flags);
                assert!(
                    found.starts_with(expected),
                    "the start of {} beside {loading:?} with {flags}: {found}",
                    row[0]
                );
            }
        }
    }
}
