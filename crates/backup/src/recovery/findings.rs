//! Writes the report of a disaster recovery for the operator. `deploy/docs/recovery.md` explains
//! each line.
//!
//! The report lists the *survivors* of the old cluster: running processes, data directories,
//! backups and archives. It names the *base*, which is the surviving state on which the acceptors'
//! votes were replayed. It then states which writes are *certain* (known to match the old cluster),
//! which may never have been acknowledged, and which may be missing.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use jiff::tz::TimeZone;
use synod_admin::text::escape;
use synod_protocol::command::{Command, Operation, Outcome, Reply, commands};
use synod_protocol::txn::{Action, FlatTxn};
use synod_protocol::{AcceptorId, Location, NodeId, PlacementEdits, Revision, Slot, Value, wire};

use crate::recovery::conclusion::{Conclusion, Kind};
use crate::recovery::error::RecoveryError;
use crate::recovery::generations::{ForeignSurvivor, Generation};
use crate::recovery::survivors::{LEFT_OUT, PassedOver, Survivors};
use crate::recovery::votes::{Choice, known_positions};

/// The maximum number of commands in each of the report's lists, unless the full report is
/// requested.
const SHOWN_COMMANDS: usize = 10;
const NOTHING_MISSING: &str = "nothing: a quorum of the acceptors has survived";

/// A position in the old cluster's history.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Point {
    pub(crate) slot: Slot,
    pub(crate) revision: Revision,
    /// Microseconds since 1970; 0 if unknown.
    pub(crate) time_us: u64,
}

impl std::fmt::Display for Point {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let time = i64::try_from(self.time_us)
            .ok()
            .filter(|us| *us > 0)
            .and_then(|us| Timestamp::from_microsecond(us).ok());
        let time = time.map_or("time unknown".into(), |time| {
            time.to_zoned_datetime(TimeZone::system()).strftime("%Y-%m-%dT%H:%M:%S%.3f%:z").to_string()
        });
        write!(f, "revision {} (slot {}, {time})", self.revision, self.slot)
    }
}

/// The facts about a recovery from which its report is written.
#[derive(Debug)]
pub(crate) struct Findings {
    /// The report's lines about the survivors.
    pub(crate) survivors: String,
    /// The name and the slot of the base.
    pub(crate) base: (String, Slot),
    /// Whether the base is the only survivor, and doesn't record which cluster it comes from.
    pub(crate) is_unidentified: bool,
    /// The reason why nothing in the result is certain, not even the base. Normally `None`.
    pub(crate) doubt: Option<&'static str>,
    /// The running acceptors, each with its floor.
    pub(crate) floors: Vec<(AcceptorId, Slot)>,
    /// The reason why the replayed commands may have had different outcomes in the old cluster.
    /// `None` if there is no such doubt.
    pub(crate) replay_doubt: Option<&'static str>,
    /// The requests that were refused during the replay, but may have succeeded in the old cluster.
    pub(crate) refused: Vec<String>,
    /// The report's line about the sites and priorities that the new cluster won't inherit.
    pub(crate) placement: String,
    /// The report's lines about newer clusters that the operator has excluded with `--without`.
    pub(crate) given_up: String,
    /// If the base is a backup that an earlier recovery has saved, the conclusion of that
    /// recovery's report.
    pub(crate) earlier: Option<Conclusion>,
    /// The values that were picked from the acceptors' votes for the slots after the base.
    pub(crate) choice: Choice,
    /// The last slot that is certain.
    pub(crate) certain: Point,
    /// The last slot that was applied.
    pub(crate) last: Point,
    pub(crate) keys: u64,
}

/// Formats one line of the report, with `label` in the left column.
pub(crate) fn line(label: &str, text: impl std::fmt::Display) -> String {
    format!("{label:<11}{text}\n")
}

fn slots(first: Slot, last: Slot) -> String {
    if first == last { format!("slot {first}") } else { format!("slots {first} to {last}") }
}

/// Formats a line for each usable survivor.
pub(crate) fn list(survivors: &Survivors) -> String {
    let mut text = survivors.cluster_id().map(|id| line("cluster", id)).unwrap_or_default();
    for state in &survivors.states {
        text += &line("state", format!("{}: slot {}", state.name, state.slot));
    }

    let known = known_positions(&survivors.acceptors);
    for (name, acceptor) in survivors.acceptor_names.iter().zip(&survivors.acceptors) {
        let highest =
            acceptor.votes.last_key_value().map_or(acceptor.held, |(slot, _)| acceptor.held.max(*slot));
        let flaw =
            if acceptor.is_whole && acceptor.is_rolled_back(&known) { "; it was rolled back" } else { "" };
        text += &line("votes", format!("{name}: up to slot {highest}, chosen up to {}{flaw}", acceptor.held));
    }

    for members in &survivors.new_members {
        text +=
            &line("new", format!("{members}: their cluster is new or loading, and has nothing to rescue"));
    }
    text
}

/// Formats the line that says why a survivor of a different cluster isn't used. `result` describes
/// the recovered state, and is `None` if no state could be recovered.
pub(crate) fn describe_foreign(foreign: &ForeignSurvivor, result: Option<&Generation>) -> String {
    let why = match result {
        _ if foreign.not_excluded.is_empty() => LEFT_OUT,
        Some(result) if foreign.generation.is_recovered_from(result) => {
            "their cluster was created by this recovery"
        }
        Some(result) if result.descends_from(&foreign.generation) => {
            "it belongs to another cluster, the earlier one from which this one was loaded"
        }
        Some(_) | None => "it belongs to another cluster",
    };
    describe_unused(&format!("{}: {why}", foreign.name))
}

/// Builds the error for survivors of the old cluster that couldn't be used, but have newer data
/// than the result. `last` is the result's last slot.
pub(crate) fn newer_survivors(survivors: &[&PassedOver], last: Slot) -> RecoveryError {
    let each = Vec::from_iter(survivors.iter().map(|it| format!("{} (slot {})", it.text, it.slot)));
    let labels = BTreeSet::from_iter(survivors.iter().map(|it| it.label.as_str()));
    RecoveryError::PassedOver {
        what: format!(
            "the result ends at slot {last}, but survivors that aren't used are newer: {}",
            each.join("; ")
        ),
        advice: "Fix that, and run this command again.",
        names: Vec::from_iter(labels).join(","),
    }
}

/// Builds the error for survivors of other clusters that are newer than the result.
pub(crate) fn newer_clusters(foreign_survivors: &[&ForeignSurvivor]) -> RecoveryError {
    let describe = |it: &&ForeignSurvivor| {
        let revision =
            it.generation.revision.map_or(String::new(), |revision| format!(", at revision {revision}"));
        format!("{}: another cluster, which is newer than the result{revision}", it.name)
    };

    let advice = if foreign_survivors.iter().all(|it| it.is_healthy) {
        "That cluster is running, and needs no recovery."
    } else {
        "If that cluster only lacks processes, start those. If it is lost too, run this command again with only its own survivors."
    };
    RecoveryError::PassedOver {
        what: Vec::from_iter(foreign_survivors.iter().map(describe)).join("; "),
        advice,
        names: Vec::from_iter(foreign_survivors.iter().flat_map(|it| it.not_excluded.clone())).join(","),
    }
}

/// Formats the lines about newer clusters whose survivors the operator has excluded.
pub(crate) fn describe_given_up(foreign_survivors: &[&ForeignSurvivor]) -> String {
    if foreign_survivors.is_empty() {
        return String::new();
    }
    let names = Vec::from_iter(foreign_survivors.iter().map(|it| it.name.as_str())).join(", ");
    line("missing", format!("all writes of the later cluster that is left out: {names}"))
}

/// Formats the line about the settings made with `synod admin place`. Empty if there are none.
pub(crate) fn describe_placement(edits: &PlacementEdits) -> String {
    let describe = |(node, location): (NodeId, &Location)| {
        let site = location.site.as_ref().map_or(String::new(), |site| format!(" site {site}"));
        let priority = location.priority.map_or(String::new(), |priority| format!(" priority {priority}"));
        format!("{node}{site}{priority}")
    };
    let each = Vec::from_iter(edits.overrides().map(describe));

    if each.is_empty() {
        return String::new();
    }
    line(
        "dropped",
        format!(
            "the sites and priorities that `synod admin place` has set; set them again: {}",
            each.join(", ")
        ),
    )
}

/// Formats a line for each survivor that isn't used.
pub(crate) fn list_unused(survivors: &Survivors) -> String {
    survivors.unused.iter().map(|why| describe_unused(why)).collect()
}

pub(crate) fn describe_unused(why: &str) -> String {
    line("not used", why)
}

/// Formats the line about an older state that isn't proven to be an ancestor of the base, because
/// the votes between the two states are gone.
pub(crate) fn describe_unlinked(name: &str) -> String {
    line(
        "unlinked",
        format!(
            "{name}: the votes between this state and the base state are gone, so only the keys of the two states were compared"
        ),
    )
}

/// Describes a gap after the slot `last`: slots that were chosen, but whose values no survivor has.
/// `floors` are the floors of the running acceptors.
///
/// Returns a line about the gap and a line of advice, which may be empty. Returns `None` if there
/// is no gap.
pub(crate) fn describe_gap(
    last: Slot,
    choice: &Choice,
    floors: &[(AcceptorId, Slot)],
) -> Option<[String; 2]> {
    let end = choice.stranded.first().map_or(choice.chosen, |(slot, _)| choice.chosen.min(slot.previous()));
    (end > last).then(|| {
        let gap = slots(last.next(), end);
        let text = line("gap", format!("no survivor has what was chosen in {gap}: a newer backup, archive or learner would close the gap"));

        let running = floors.iter().filter(|(_, floor)| *floor > last.next());
        let running = Vec::from_iter(running.map(|(id, floor)| format!("{id} from slot {floor} on")));
        if running.is_empty() {
            return [text, String::new()];
        }
        let advice = "These acceptors may still have older votes in their journals: stop them, and run this command again with their data directories.";
        [text, line("", format!("Running acceptors don't send votes that they have truncated. They sent only these: {}. {advice}", running.join(", ")))]
    })
}

impl Findings {
    /// Formats the report. Its lists of commands are truncated unless `is_full` is set.
    pub(crate) fn text(&self, is_full: bool) -> String {
        let mut text = self.survivors.clone() + &line("base", &self.base.0);
        if self.is_unidentified {
            text += &line("", "This backup has no cluster ID. Make sure that it is the right one.");
        }

        let conclusion = self.conclusion(is_full);
        text.extend(conclusion.passages.iter().map(|passage| passage.text.as_str()));
        text + &conclusion.result
    }

    /// The conclusion of the report, without the advice and the lists of commands. It is saved so
    /// that a later recovery can repeat it.
    pub(crate) fn conclusion_to_save(&self) -> Conclusion {
        let mut conclusion = self.conclusion(false);
        conclusion.passages.retain(|passage| passage.kind != Kind::Detail);
        conclusion
    }

    fn conclusion(&self, is_full: bool) -> Conclusion {
        // If an earlier recovery has saved the base, and the votes show no newer slots, repeat the
        // conclusion of that recovery.
        let adds_nothing = self.choice.values.is_empty() && self.choice.chosen <= self.base.1;
        let mut conclusion = match &self.earlier {
            Some(earlier) if adds_nothing => earlier.clone(),
            Some(_) | None => self.own_conclusion(is_full),
        };

        // If the operator has excluded a newer cluster, that cluster's writes are lost. So remove
        // any claim that nothing is missing, which holds only for the old cluster.
        if !self.given_up.is_empty() {
            conclusion.passages.retain(|passage| passage.kind != Kind::NothingMissing);
            conclusion.add(Kind::Finding, self.given_up.clone());
        }
        conclusion
    }

    /// Builds the conclusion about the recovered cluster, without regard to any newer clusters.
    fn own_conclusion(&self, is_full: bool) -> Conclusion {
        let Findings { base: (_, base), choice, certain, last, .. } = self;
        let result = line("result", format!("{} keys at {last}", self.keys));
        let mut conclusion = Conclusion { certain: Slot::ZERO, passages: Vec::new(), result };

        if let Some(earlier) = &self.earlier {
            let quote = |text: &str| String::from_iter(text.lines().map(|old| line("earlier", old)));
            conclusion.certain = earlier.certain;
            for passage in &earlier.passages {
                conclusion.add(passage.kind, quote(&passage.text));
            }
            conclusion.add(Kind::Finding, quote(&earlier.result));
        } else if let Some(why) = self.doubt {
            conclusion.add(Kind::Finding, line("certain", format!("nothing: {why}")));
        } else {
            conclusion.certain = certain.slot;
            conclusion.add(Kind::Finding, line("certain", format!("everything up to {certain}")));
        }

        let voted = base.plus(choice.values.len() as u64);
        let uncertain = (base.0 + 1..).map(Slot).zip(&choice.values).filter(|(slot, _)| *slot > certain.slot);
        conclusion.add(Kind::Finding, line("uncertain", self.describe_uncertain(voted)));
        conclusion.add(Kind::Detail, list_commands(uncertain, is_full));

        if !self.refused.is_empty() {
            let count = self.refused.len();
            let text = format!(
                "{count} requests were refused during the replay, but may have succeeded in the old cluster"
            );
            conclusion.add(Kind::Finding, line("refused", text));
            conclusion.add(Kind::Detail, list_lines(self.refused.iter().cloned(), is_full));
        }

        if let Some([gap, advice]) = describe_gap(voted, choice, &self.floors) {
            conclusion.add(Kind::Finding, gap);
            conclusion.add(Kind::Detail, advice);
        }
        if let Some(((first, _), (end, _))) = choice.stranded.first().zip(choice.stranded.last()) {
            let text = format!("the votes in {}, since they follow a gap", slots(*first, *end));
            let stranded = choice.stranded.iter().map(|(slot, value)| (*slot, value));
            conclusion.add(Kind::Finding, line("left out", text));
            conclusion.add(Kind::Detail, list_commands(stranded, is_full));
        }

        match self.describe_missing(voted) {
            Some(missing) => conclusion.add(Kind::Finding, line("missing", missing)),
            None => conclusion.add(Kind::NothingMissing, line("missing", NOTHING_MISSING)),
        }
        conclusion.add(Kind::Finding, self.placement.clone());
        conclusion
    }

    /// The text of the `uncertain` line. `voted` is the last slot that the votes reach without a
    /// gap.
    fn describe_uncertain(&self, voted: Slot) -> String {
        if self.doubt.is_some() {
            format!("the base state, and all later writes up to {}", self.last)
        } else if voted == self.certain.slot {
            String::from(if self.earlier.is_some() { "nothing more" } else { "nothing" })
        } else {
            let how = if self.last.slot == voted { "applied" } else { "left out" };
            let why = self.replay_doubt.unwrap_or("perhaps never acknowledged");
            format!("{}, {how}: {why}", slots(self.certain.slot.next(), voted))
        }
    }

    /// The text of the `missing` line, or `None` if no acknowledged write can be missing.
    fn describe_missing(&self, voted: Slot) -> Option<String> {
        let Findings { base: (_, base), choice, certain, last, .. } = self;
        if choice.chosen > last.slot {
            Some(format!(
                "the writes after {last}; the old cluster had committed at least up to slot {}",
                choice.chosen
            ))
        } else if choice.is_complete && last.slot == voted {
            None
        } else if self.replay_doubt.is_some() && last.slot > *base {
            Some(format!(
                "perhaps writes after {certain}, since the outcome of the later votes can't be verified"
            ))
        } else {
            Some(format!(
                "perhaps writes after {certain}, if they were stored only on processes that are lost"
            ))
        }
    }
}

/// Formats a line for each command in these slots, except for the commands that `describe` omits.
fn list_commands<'a>(values: impl Iterator<Item = (Slot, &'a Value)>, is_full: bool) -> String {
    let lines = values.flat_map(|(slot, value)| {
        let commands = commands(value.bytes()).flatten().filter_map(Command::unsigned);
        commands.filter_map(move |(_, command)| Some(format!("slot {slot}: {}", describe(command)?)))
    });
    list_lines(lines, is_full)
}

/// Describes the refused write requests in one slot. `replies` are the replies from applying
/// `value`.
pub(crate) fn describe_refused(slot: Slot, value: &Value, replies: &[Reply]) -> Vec<String> {
    let refusals = replies.iter().filter_map(|reply| match reply.outcome {
        Outcome::Refused(refusal) => Some(((reply.session, reply.sequence), refusal)),
        _ => None,
    });
    let refusals = BTreeMap::from_iter(refusals);

    let refused =
        commands(value.bytes()).flatten().filter_map(Command::unsigned).filter_map(|(_, command)| {
            let Command::Call(call) = command else { return None };
            let refusal = refusals.get(&(call.session, call.sequence))?;
            Some(format!("slot {slot}: {}: {refusal}", describe(command)?))
        });
    refused.collect()
}

/// Indents the lines of a list, and truncates the list unless `is_full` is set.
fn list_lines(lines: impl Iterator<Item = String>, is_full: bool) -> String {
    let mut lines = lines.map(|text| line("", text));
    let shown: String = lines.by_ref().take(if is_full { usize::MAX } else { SHOWN_COMMANDS }).collect();
    match lines.count() {
        0 => shown,
        more => shown + &line("", format!("and {more} more; --save lists all of them")),
    }
}

/// Describes a command for the report. Returns `None` for commands that the report omits, such as
/// lease renewals and read-only transactions.
fn describe(command: Command<'_>) -> Option<String> {
    let operation = match command {
        Command::Call(call) => call.operation,
        Command::Lapse { lease, .. } => return Some(format!("expire lease {lease}")),
        Command::Open { .. } | Command::Expire { .. } | Command::Signed { .. } => return None,
    };

    Some(match operation {
        Operation::Put { key, .. } | Operation::Restore { key, .. } => format!("put {}", escape(key)),
        Operation::Delete { key } => format!("delete {}", escape(key)),
        Operation::Txn { body } => {
            let steps = wire::decode_command::<FlatTxn<&[u8]>>(body).ok()?.steps;
            let writes = steps.iter().filter_map(|step| match step {
                Action::Put { key, .. } => Some(format!("put {}", escape(key))),
                Action::Delete(keys) => Some(format!("delete from {}", escape(keys.first))),
                Action::Read(_) | Action::Txn => None,
            });
            let writes = Vec::from_iter(writes);
            if writes.is_empty() {
                return None;
            }
            format!("transaction: {}", writes.join(", "))
        }
        Operation::Grant { lease, .. } => format!("grant lease {lease}"),
        Operation::Revoke { lease } => format!("revoke lease {lease}"),
        Operation::Rights { .. } => "change users or roles".into(),
        Operation::Limit { .. } => "set the storage quota".into(),
        Operation::KeepAlive
        | Operation::Close
        | Operation::Renew { .. }
        | Operation::Compact { .. }
        | Operation::RestoreEnd { .. }
        | Operation::RestoreLease { .. }
        | Operation::RestoreAttached { .. } => return None,
    })
}
