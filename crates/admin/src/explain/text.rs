//! Renders a slot trace as text: one line per span, and each reason at its first occurrence.

use std::collections::BTreeSet;
use std::fmt::{self, Display, Formatter};

use synod_protocol::trace::summary::MessageSummary;

use super::{SlotTrace, Step};

/// The width of the output, in columns.
const COLUMNS: usize = 100;
/// Columns in front of the sentences.
const INDENT: usize = 20;

impl Display for SlotTrace {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.headline())?;
        writeln!(
            f,
            "c1 is the client. Acceptors are named a1, a2 and so on, proposers p1, and learners l1.\n"
        )?;
        writeln!(f, "{:>8}  {:>7}", "at", "took")?;
        let mut reasons = BTreeSet::new();
        for step in &self.steps {
            let (what, why) = step.sentences();
            let (begun_us, ended_us) = step.span_us();
            let took = if step.is_whole() { time(ended_us - begun_us) } else { String::new() };
            writeln!(f, "{:>8}  {took:>7}   {what}", time(begun_us))?;
            if reasons.insert(why.clone()) {
                wrapped(&why).iter().try_for_each(|line| writeln!(f, "{:INDENT$}  {line}", ""))?;
            }
        }
        if !self.silent.is_empty() {
            let silent: Vec<String> = self.silent.iter().map(ToString::to_string).collect();
            writeln!(f, "\nNo answer from {}, so their events are missing.", silent.join(", "))?;
        }
        Ok(())
    }
}

impl SlotTrace {
    fn headline(&self) -> String {
        let slot = self.slot;
        let first = |is_it: fn(&MessageSummary) -> bool| {
            self.steps.iter().find_map(|step| match step {
                Step::Message { brief: summary, .. } if is_it(summary) => Some((*summary, step.span_us().0)),
                Step::Message { .. } | Step::Disk { .. } => None,
            })
        };
        let Some((MessageSummary::Chosen { ballot, .. }, chosen_us)) =
            first(|it| matches!(it, MessageSummary::Chosen { .. }))
        else {
            return format!("Slot {slot}: no recorded event shows that it was chosen.");
        };
        match first(|it| matches!(it, MessageSummary::Accept { .. })) {
            Some((_, requested_us)) if requested_us <= chosen_us => {
                let took = time(chosen_us - requested_us);
                format!("Slot {slot} was chosen in proposal {ballot}, {took} after the first accept request.")
            }
            Some(_) | None => format!("Slot {slot} was chosen in proposal {ballot}."),
        }
    }
}

impl Step {
    fn sentences(&self) -> (String, String) {
        match self {
            Step::Message { what, why, .. } => (what.clone(), why.clone()),
            Step::Disk { who, .. } => (
                format!("{who} waits for its disk."),
                "An accepted proposal must survive a loss of power before the acceptor responds.".into(),
            ),
        }
    }

    /// Whether both its beginning and its end are known.
    fn is_whole(&self) -> bool {
        match self {
            Step::Message { sent_us, arrived_us, .. } => sent_us.is_some() && arrived_us.is_some(),
            Step::Disk { .. } => true,
        }
    }
}

fn time(us: u64) -> String {
    match us {
        0..10_000 => format!("{us} µs"),
        10_000..10_000_000 => format!("{} ms", us / 1_000),
        _ => format!("{} s", us / 1_000_000),
    }
}

/// Wraps text into lines that fit after the indent.
fn wrapped(text: &str) -> Vec<String> {
    let mut lines = vec![String::new()];
    for word in text.split(' ') {
        let last = lines.last_mut().expect("there is always a line");
        if last.is_empty() {
            last.push_str(word);
        } else if INDENT + 2 + last.len() + 1 + word.len() > COLUMNS {
            lines.push(word.to_string());
        } else {
            *last += " ";
            *last += word;
        }
    }
    lines
}
