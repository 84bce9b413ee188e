//! Renders timelines as characters: each process's activity, and the write throughput.
//!
//! A ballot has a colour, its name where it begins, and, on acceptors, a shade of its own: so the
//! picture can be read without colours.

use ratatui::style::{Color, Modifier, Style};
use ratatui::text::Span;
use synod_admin::monitor::{self, Activity, Dashboard, Lane, Role};

/// Blue, orange and violet, in turn: neighbours differ for the colour-blind too, and all can be
/// read on dark and on light.
const COLOURS: [Color; 3] = [Color::Indexed(33), Color::Indexed(208), Color::Indexed(170)];
/// The character for slots that a process has.
pub(super) const SLOTS: char = '▆';
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// A character with its style.
type Cell = (char, Style);

/// Colours, or none.
#[derive(Clone, Copy, Debug)]
pub(super) struct Paint {
    pub(super) colours: bool,
}

impl Paint {
    pub(super) fn colour(self, colour: Color) -> Style {
        if self.colours { Style::new().fg(colour) } else { Style::new() }
    }

    fn ballot(self, number: u64) -> Style {
        self.colour(COLOURS[(number % COLOURS.len() as u64) as usize])
    }

    pub(super) fn ballot_named(self, dashboard: &Dashboard, name: Option<&str>) -> Style {
        number(dashboard, name).map_or(Style::new(), |number| self.ballot(number))
    }

    /// The style of alarms.
    pub(super) fn alarm(self) -> Style {
        self.colour(Color::Red).add_modifier(Modifier::BOLD)
    }
}

fn number(dashboard: &Dashboard, name: Option<&str>) -> Option<u64> {
    dashboard.ballots.iter().find(|ballot| Some(ballot.name.as_str()) == name).map(|ballot| ballot.number)
}

/// Renders a process's activity in `width` characters; the last one is the present.
pub(super) fn timeline(dashboard: &Dashboard, lane: &Lane, width: usize, paint: Paint) -> Vec<Cell> {
    let shown: Vec<_> = (0..width).map(|at| most_notable(dashboard, lane, width, at)).collect();
    let mut cells: Vec<Cell> = Vec::with_capacity(width);
    let mut named: Option<&str> = None;
    let mut at = 0;
    while at < width {
        let run = shown[at..].iter().take_while(|index| **index == shown[at]).count();
        match shown[at].map(|index| &lane.spans[index]) {
            None => cells.extend(vec![(' ', Style::new()); run]),
            Some(span) => {
                let mut drawn = bar(dashboard, lane.role, span, run, paint);
                let ballot = span.ballot.as_deref();
                if ballot.is_some() && ballot != named {
                    let begins = at > 0 && shown[at - 1].is_some();
                    write_name(&mut drawn, ballot.unwrap_or_default(), begins);
                    named = ballot;
                }
                cells.extend(drawn);
            }
        }
        at += run;
    }
    cells
}

/// Picks the most severe span in column `at`, so that a short outage stays visible.
fn most_notable(dashboard: &Dashboard, lane: &Lane, width: usize, at: usize) -> Option<usize> {
    let ago = |at: usize| dashboard.window_ms * (width - at) as u64 / width as u64;
    let (from_ms, to_ms) = (ago(at), ago(at + 1));
    let there = lane.spans.iter().enumerate().filter(|(_, span)| {
        let goes_on = span.to_ms == 0 && to_ms == 0;
        span.from_ms > to_ms && (span.to_ms < from_ms || goes_on)
    });
    let weight = |span: &monitor::Span| match span.doing {
        Activity::Up => 0,
        Activity::Leads => 1,
        Activity::Stands => 2,
        Activity::Behind => 3,
        Activity::Full => 4,
        Activity::Down => 5,
    };
    there.max_by_key(|(_, span)| weight(span)).map(|(index, _)| index)
}

fn bar(dashboard: &Dashboard, role: Role, span: &monitor::Span, run: usize, paint: Paint) -> Vec<Cell> {
    let number = number(dashboard, span.ballot.as_deref());
    let style = number.map_or(Style::new().add_modifier(Modifier::DIM), |number| paint.ballot(number));
    let letter = match (span.doing, role) {
        (Activity::Down, _) => {
            let mut cells = vec![('╌', Style::new().add_modifier(Modifier::DIM)); run];
            cells[0] = ('✕', paint.alarm());
            return cells;
        }
        (Activity::Leads, _) => '━',
        (Activity::Stands, _) => '┅',
        (Activity::Behind, _) => '╱',
        (Activity::Full, _) => '!',
        (Activity::Up, Role::Acceptor) if number.is_none_or(|number| number % 2 == 0) => '░',
        (Activity::Up, Role::Acceptor) => '▒',
        (Activity::Up, Role::Proposer | Role::Learner) => '─',
    };
    vec![(letter, style); run]
}

/// Writes a ballot's name into its first bar, if it fits. `begins` says whether the ballot began
/// there, and not before the window.
fn write_name(cells: &mut [Cell], name: &str, begins: bool) {
    let letters: Vec<char> = begins.then_some('▐').into_iter().chain(name.chars()).collect();
    let width = if cells.len() > letters.len() { letters.len() } else { usize::from(begins) };
    for (cell, letter) in cells.iter_mut().zip(letters).take(width) {
        *cell = (letter, cell.1.add_modifier(Modifier::BOLD));
    }
}

/// Renders throughput in `width` characters. Each shows the minimum of its seconds, so that stalls
/// stay visible.
pub(super) fn work(dashboard: &Dashboard, width: usize) -> Vec<Cell> {
    let seconds = &dashboard.work.seconds;
    let max = seconds.iter().flatten().copied().max().unwrap_or(0).max(1);
    let whole = (dashboard.window_ms / 1_000) as usize;
    let missing = whole.saturating_sub(seconds.len());
    let cell = |at: usize| {
        let (from, to) = (at * whole / width, ((at + 1) * whole / width).max(at * whole / width + 1));
        let range = from.saturating_sub(missing)..to.saturating_sub(missing).min(seconds.len());
        let reported = seconds.get(range).unwrap_or_default();
        match reported.iter().min() {
            None | Some(None) => ' ',
            Some(Some(0)) => '▁',
            Some(Some(min)) => BARS[(min * 7).div_ceil(max).min(7) as usize],
        }
    };
    (0..width).map(|at| (cell(at), Style::new())).collect()
}

/// Which of the newest slots a process has, in at most `width` characters.
pub(super) fn slots(dashboard: &Dashboard, lane: &Lane, width: usize, paint: Paint) -> Vec<Cell> {
    let Some(has) = lane.columns else { return Vec::new() };
    let groups = dashboard.columns.chunks(slots_group(dashboard, width));
    let mut passed = 0;
    let cells = groups.map(|group| {
        passed += group.len();
        let ballot = group.last().and_then(|column| column.ballot.as_deref());
        let style =
            if lane.role == Role::Acceptor { paint.ballot_named(dashboard, ballot) } else { Style::new() };
        if passed <= has { (SLOTS, style) } else { ('·', Style::new().add_modifier(Modifier::DIM)) }
    });
    cells.collect()
}

/// How many of the dashboard's columns one character stands for.
pub(super) fn slots_group(dashboard: &Dashboard, width: usize) -> usize {
    dashboard.columns.len().div_ceil(width.max(1)).max(1)
}

/// Merges adjacent cells of the same style into spans.
pub(super) fn text(cells: Vec<Cell>) -> Vec<Span<'static>> {
    let mut spans: Vec<(String, Style)> = Vec::new();
    for (letter, style) in cells {
        match spans.last_mut() {
            Some((text, last)) if *last == style => text.push(letter),
            Some(_) | None => spans.push((letter.into(), style)),
        }
    }
    spans.into_iter().map(|(text, style)| Span::styled(text, style)).collect()
}
