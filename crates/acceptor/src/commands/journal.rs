//! `synod-acceptor journal inspect|verify`: prints a journal as text or as JSON lines. Exit code 0:
//! the journal is sound; 1: it is damaged; 2: it couldn't be read, for instance because its
//! acceptor is running.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use serde_json::{Value as Json, json};
use synod_acceptor::inspect::{JournalItem, inspect, is_damage};
use synod_acceptor::{Durable, Head, Record};
use synod_console::println;
use synod_journal::Summary;
use synod_journal::directory::read_only::ReadOnly;
use synod_protocol::membership::disk_positions::{DiskPosition, DiskPositions};
use synod_protocol::wire::Payload;
use synod_protocol::{Rosters, SlotRange};

/// The first argument that selects this command instead of the daemon.
pub(crate) const SUBCOMMAND: &str = "journal";

#[derive(Debug, Parser)]
#[command(
    name = "synod-acceptor journal",
    bin_name = "synod-acceptor journal",
    version,
    about = "Inspect the journal of a stopped acceptor, without changing it"
)]
struct Flags {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Show the journal's segments, and the state in which the acceptor would start.
    Inspect {
        /// The acceptor's --data-dir.
        directory: PathBuf,
        /// Also show every record.
        #[arg(long)]
        records: bool,
        /// Print one JSON object per line.
        #[arg(long)]
        json: bool,
    },
    /// Read the whole journal, and report whether it is intact or where it is corrupt.
    Verify {
        /// The acceptor's --data-dir.
        directory: PathBuf,
        /// Print one JSON object.
        #[arg(long)]
        json: bool,
    },
}

/// Runs the command; the first argument is the program, the second is [`SUBCOMMAND`].
pub(crate) fn main(arguments: impl Iterator<Item = std::ffi::OsString>) -> ExitCode {
    let flags = Flags::parse_from(arguments.enumerate().filter(|(at, _)| *at != 1).map(|(_, text)| text));
    let (directory, records, json, segments) = match flags.command {
        Command::Inspect { directory, records, json } => (directory, records, json, true),
        Command::Verify { directory, json } => (directory, false, json, false),
    };
    let inspected = ReadOnly::open(&directory).and_then(|disk| {
        inspect(disk, |item| match item {
            JournalItem::Segment { segment, first_batch, head } if segments => {
                print_line(json, || segment_text(segment, first_batch, head), || segment_json(segment, first_batch, head));
            }
            JournalItem::Record { place: location, record } if records => {
                let (batch, offset) = (location.batch(), location.offset());
                print_line(
                    json,
                    || format!("  batch {batch} at {offset}: {}", record_text(record)),
                    || json!({ "batch": batch, "segment": location.segment(), "offset": offset, "record": record_json(record) }),
                );
            }
            JournalItem::Segment { .. } | JournalItem::Record { .. } => {}
        })
    });
    match inspected {
        Ok(Some((durable, summary))) => {
            print_line(json, || sound_text(&durable, &summary), || sound_json(&durable, &summary));
            ExitCode::SUCCESS
        }
        Ok(None) => {
            let text = format!("{}: no journal here", directory.display());
            print_line(json, || text.clone(), || json!({ "sound": null, "error": text }));
            ExitCode::from(2)
        }
        Err(error) => {
            let damaged = is_damage(&error);
            let text = format!("{}: {error}", directory.display());
            print_line(json, || text.clone(), || json!({ "sound": damaged.then_some(false), "error": text }));
            ExitCode::from(if damaged { 1 } else { 2 })
        }
    }
}

/// Prints one line.
fn print_line(json: bool, text: impl FnOnce() -> String, object: impl FnOnce() -> Json) {
    println!("{}", if json { object().to_string() } else { text() });
}

fn segment_text(segment: u64, first_batch: u64, head: &Head) -> String {
    let Head { acceptor, promised, floor, held, highest, position, .. } = head;
    format!(
        "segment {segment:016x} of {acceptor} from batch {first_batch}: promised {promised}, floor {floor}, held {held}, highest \
         {highest}, records before {position}"
    )
}

fn head_json(head: &Head) -> Json {
    json!({
        "acceptor": head.acceptor.to_string(),
        "cluster": head.formation.cluster().map(|cluster| cluster.to_string()),
        "disk": head.formation.disk().map(|disk| disk.to_string()),
        "promised": head.promised.to_string(),
        "floor": head.floor.0,
        "held": head.held.0,
        "highest": head.highest.0,
        "position": head.position,
    })
}

fn segment_json(segment: u64, first_batch: u64, head: &Head) -> Json {
    json!({ "segment": segment, "first_batch": first_batch, "head": head_json(head) })
}

fn slots(record: &Record) -> String {
    let mut ranges = Vec::new();
    if let Record::Voted { entries, .. } = record {
        entries.iter().for_each(|entry| SlotRange::push(&mut ranges, entry.slot));
    }
    ranges.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
}

fn value_bytes(record: &Record) -> usize {
    let mut bytes = 0;
    record.values(&mut |value| bytes += value.len());
    bytes
}

fn position_texts(positions: &DiskPositions) -> Vec<String> {
    let one = |DiskPosition { id, position }| format!("disk {id} has had {position} records");
    positions.all().map(one).collect()
}

fn members(Rosters { now, next: next_roster, .. }: &Rosters) -> String {
    let vote =
        next_roster.as_ref().map(|(ballot, next)| format!(", voted for number {} at {ballot}", next.number));
    format!("members number {}{}", now.number, vote.unwrap_or_default())
}

fn record_text(record: &Record) -> String {
    match record {
        Record::Prepared { formation, disk } => {
            format!("prepared under formation {formation:x} as disk {disk}")
        }
        Record::Opened { cluster, disks } => {
            format!("open in cluster {cluster} of {} acceptors", disks.len())
        }
        Record::Promised { ballot } => format!("promised {ballot}"),
        Record::Voted { ballot, held, .. } => {
            format!(
                "voted at {ballot} for slots [{}] ({} bytes), held {held}",
                slots(record),
                value_bytes(record)
            )
        }
        Record::Truncated { floor } => format!("floor {floor}"),
        Record::Readmitted { .. }
        | Record::Reached { .. }
        | Record::Replaced { .. }
        | Record::Entered { .. } => {
            format!("of an earlier release: {record:?}")
        }
        Record::Joined { disk, cluster, rosters, .. } => {
            format!("joined cluster {cluster} as disk {disk}, {}", members(rosters))
        }
        Record::Rosters { rosters } => members(rosters),
        Record::Positions { positions } => format!("knows that {}", position_texts(positions).join(", ")),
    }
}

fn record_json(record: &Record) -> Json {
    match record {
        Record::Prepared { formation, disk } => {
            json!({ "kind": "prepared", "formation": format!("{formation:x}"), "disk": disk.to_string() })
        }
        Record::Opened { cluster, .. } => json!({ "kind": "opened", "cluster": cluster.to_string() }),
        Record::Promised { ballot } => json!({ "kind": "promised", "ballot": ballot.to_string() }),
        Record::Voted { ballot, held, .. } => json!({
            "kind": "voted",
            "ballot": ballot.to_string(),
            "held": held.0,
            "slots": slots(record),
            "bytes": value_bytes(record),
        }),
        Record::Truncated { floor } => json!({ "kind": "truncated", "floor": floor.0 }),
        Record::Readmitted { .. }
        | Record::Reached { .. }
        | Record::Replaced { .. }
        | Record::Entered { .. } => {
            json!({ "kind": "earlier", "record": format!("{record:?}") })
        }
        Record::Joined { disk, cluster, rosters, .. } => json!({
            "kind": "joined",
            "disk": disk.to_string(),
            "cluster": cluster.to_string(),
            "members": rosters.now.number,
        }),
        Record::Rosters { rosters } => json!({
            "kind": "members",
            "number": rosters.now.number,
            "heir": rosters.next.as_ref().map(|(_, next)| next.number),
            "ballot": rosters.next.as_ref().map(|(ballot, _)| ballot.to_string()),
        }),
        Record::Positions { positions } => json!({ "kind": "positions", "disks": position_texts(positions) }),
    }
}

fn sound_text(durable: &Durable, summary: &Summary) -> String {
    let Head { acceptor, promised, floor, held, highest, .. } = durable.head();
    let votes = durable.votes_above(floor.previous()).count();
    let tail = match (&summary.cut, summary.rewritten) {
        (Some(cut), _) => format!(
            "; a torn tail that was never acknowledged will be cut: {} at offset {}, {} bytes",
            cut.name, cut.offset, cut.bytes
        ),
        (None, true) => "; the last batch isn't sealed: it will be written again".to_owned(),
        (None, false) => "; all batches are sealed".to_owned(),
    };
    format!(
        "sound: {acceptor}, {} segments (and {} for reuse), {} records up to batch {}, {votes} votes from floor {floor} to {highest}, promised {promised}, held \
         {held}{tail}",
        summary.segments, summary.unneeded, summary.records, summary.batches
    )
}

fn sound_json(durable: &Durable, summary: &Summary) -> Json {
    json!({
        "sound": true,
        "state": head_json(durable.head()),
        "votes": durable.votes_above(durable.head().floor.previous()).count(),
        "segments": summary.segments,
        "unneeded_segments": summary.unneeded,
        "records": summary.records,
        "batches": summary.batches,
        "sealed": !summary.rewritten,
        "cut": summary.cut.as_ref().map(|cut| json!({ "file": cut.name, "offset": cut.offset, "bytes": cut.bytes })),
    })
}
