//! The screen of `synod top`: the verdict, the lanes and the event log, drawn from the dashboard
//! alone.

use std::ops::Range;
use std::time::Duration;

use jiff::civil::Time;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::{Paragraph, Wrap};
use synod_admin::monitor::{Activity, ClusterEvent, Dashboard, Lane, Role, Severity, format_milliseconds};
use synod_admin::status::format_thousands;

use super::lanes::{self, Paint, SLOTS};

/// Events within this many milliseconds count as simultaneous.
pub(super) const SIMULTANEOUS_MS: u64 = 20;
/// The width of a process's description, in columns.
const WORDS: usize = 26;
/// The minimum number of rows for the event log or an explanation.
const MIN_DETAIL_ROWS: u16 = 5;
/// The smallest window, in columns and rows, in which lanes are drawn.
const MIN_WINDOW: (u16, u16) = (60, 14);

/// The selection and display options for one frame.
#[derive(Clone, Copy, Debug)]
pub(super) struct View {
    /// The time of day, where the user is.
    pub(super) now: Time,
    pub(super) colours: bool,
    /// The index of the selected lane.
    pub(super) lane: Option<usize>,
    /// Whether the explanation of the selected process is shown.
    pub(super) why: bool,
    /// The selected time, in milliseconds before now.
    pub(super) back_ms: Option<u64>,
}

/// How wide the parts of a lane are.
#[derive(Clone, Copy)]
struct Widths {
    id: usize,
    time: usize,
    slots: usize,
}

/// Draws everything.
pub(super) fn draw(frame: &mut Frame<'_>, dashboard: &Dashboard, view: &View) {
    let area = frame.area();
    let paint = Paint { colours: view.colours };
    if area.width < MIN_WINDOW.0 || area.height < MIN_WINDOW.1 {
        let text = Text::from(vec![verdict(dashboard, paint), Line::raw(dashboard.verdict.reason.clone())]);
        frame.render_widget(Paragraph::new(text).wrap(Wrap { trim: true }), area);
        return;
    }
    let widths = Widths::of(dashboard, area.width as usize);
    let is_tall = area.height as usize >= dashboard.lanes.len() + 20;
    let (lines, selected) = lines(dashboard, view, widths, paint, is_tall);
    let max = area.height - 5 - MIN_DETAIL_ROWS;
    let rows = (lines.len() as u16).min(max);
    let parts = Layout::vertical([
        Constraint::Length(3),
        Constraint::Length(rows),
        Constraint::Length(if is_tall { 2 } else { 1 }),
        Constraint::Min(0),
        Constraint::Length(1),
    ]);
    let [head, middle, axis, below, foot] = parts.areas(area);
    frame.render_widget(Text::from(heading(dashboard, widths, paint)), head);
    let name = Line::styled(format!("{} ", dashboard.name), Style::new().add_modifier(Modifier::DIM));
    frame.render_widget(name.right_aligned(), Rect { height: 1, ..head });
    frame.render_widget(Text::from(scrolled(lines, selected, rows as usize)), middle);
    frame.render_widget(time_axis(dashboard, view, widths), axis);
    match view.lane.and_then(|lane| dashboard.lanes.get(lane)).filter(|_| view.why) {
        Some(lane) => why(frame, lane, below),
        None => frame.render_widget(Text::from(happened(dashboard, view, below)), below),
    }
    frame.render_widget(keys(), foot);
}

impl Widths {
    fn of(dashboard: &Dashboard, width: usize) -> Widths {
        let id = dashboard.lanes.iter().map(|lane| lane.id.len()).max().unwrap_or(2);
        let slots = match width {
            0..110 => 10,
            110..150 => 20,
            _ => 40,
        };
        Widths { id, time: width - (id + WORDS + slots + 6), slots }
    }

    /// Columns before the lanes of time.
    fn before(self) -> usize {
        self.id + WORDS + 3
    }
}

fn verdict(dashboard: &Dashboard, paint: Paint) -> Line<'static> {
    let style = match dashboard.verdict.mood {
        Severity::Good => paint.colour(Color::Green),
        Severity::Fair => Style::new(),
        Severity::Bad => paint.alarm(),
    };
    Line::from(Span::styled(format!(" {}", dashboard.verdict.sentence), style.add_modifier(Modifier::BOLD)))
}

fn heading(dashboard: &Dashboard, widths: Widths, paint: Paint) -> Vec<Line<'static>> {
    let per_s = dashboard.work.per_s.map_or("no".into(), format_thousands);
    let words =
        format!(" {:<width$}", format!("{per_s} {}", dashboard.work.unit), width = widths.before() - 1);
    let mut work = vec![Span::raw(words)];
    work.extend(lanes::text(lanes::work(dashboard, widths.time)));
    work.extend(dashboard.work.half_within_us.map(|us| {
        let within = if widths.slots > 10 { "half within" } else { "in" };
        Span::raw(format!("  {within} {}", format_milliseconds(us)))
    }));
    vec![verdict(dashboard, paint), Line::raw(format!(" {}", dashboard.verdict.reason)), Line::from(work)]
}

/// Returns the lanes under their role headings, and the line of the selected lane.
fn lines(
    dashboard: &Dashboard,
    view: &View,
    widths: Widths,
    paint: Paint,
    is_tall: bool,
) -> (Vec<Line<'static>>, usize) {
    let (mut lines, mut selected, mut role) = (Vec::new(), 0, None);
    for (index, lane) in dashboard.lanes.iter().enumerate() {
        if role.replace(lane.role) != Some(lane.role) {
            lines.extend(is_tall.then(Line::default));
            lines.push(title(lane.role, widths));
        }
        let is_selected = view.lane == Some(index);
        if is_selected {
            selected = lines.len();
        }
        lines.push(line(dashboard, lane, view, is_selected, widths, paint));
    }
    (lines, selected)
}

fn title(role: Role, widths: Widths) -> Line<'static> {
    let (name, does, slots) = match role {
        Role::Proposer => ("Proposers", "order the writes", ""),
        Role::Acceptor => ("Acceptors", "store the votes", "on disk"),
        Role::Learner => ("Learners", "answer clients", "applied"),
    };
    let dim = Style::new().add_modifier(Modifier::DIM);
    let width = widths.before() + widths.time - name.len();
    Line::from(vec![
        Span::styled(format!(" {name}"), Style::new().add_modifier(Modifier::BOLD)),
        Span::styled(format!(" {does:<width$}{slots}"), dim),
    ])
}

fn line(
    dashboard: &Dashboard,
    lane: &Lane,
    view: &View,
    is_selected: bool,
    widths: Widths,
    paint: Paint,
) -> Line<'static> {
    let words = match (view.back_ms, lane.since_ms) {
        (Some(back_ms), _) => activity_at(lane, back_ms),
        (None, Some(since_ms)) => format!("{} since {}", lane.words, view.clock(since_ms)),
        (None, None) => lane.words.clone(),
    };
    let (mark, style) = if is_selected { ('›', Modifier::REVERSED) } else { (' ', Modifier::empty()) };
    let weight = if lane.notable { Modifier::BOLD } else { Modifier::empty() };
    let mut time = lanes::timeline(dashboard, lane, widths.time, paint);
    if let Some(cell) =
        view.back_ms.and_then(|back_ms| time.get_mut(column_of(dashboard, back_ms, widths.time)))
    {
        *cell = ('│', Style::new().add_modifier(Modifier::BOLD));
    }
    let mut spans = vec![
        Span::styled(
            format!("{mark}{:<width$} ", lane.id, width = widths.id),
            Style::new().add_modifier(style | Modifier::BOLD),
        ),
        Span::styled(format!("{:<WORDS$}", cut(&words, WORDS)), Style::new().add_modifier(style | weight)),
        Span::raw(" "),
    ];
    spans.extend(lanes::text(time));
    spans.push(Span::raw("  "));
    spans.extend(lanes::text(lanes::slots(dashboard, lane, widths.slots, paint)));
    Line::from(spans)
}

/// What a process did at a moment.
fn activity_at(lane: &Lane, back_ms: u64) -> String {
    let at = |span: &&synod_admin::monitor::Span| span.from_ms + SIMULTANEOUS_MS >= back_ms;
    let Some(span) = lane.spans.iter().take_while(at).last() else { return "not known".into() };
    let ballot = span.ballot.as_deref().unwrap_or_default();
    match (span.doing, lane.role) {
        (Activity::Down, _) => "didn't answer".into(),
        (Activity::Leads, _) => format!("led at {ballot}"),
        (Activity::Stands, _) => format!("asked for votes at {ballot}"),
        (Activity::Behind, _) => "was catching up".into(),
        (Activity::Full, _) => "had a full disk".into(),
        (Activity::Up, Role::Acceptor) if span.ballot.is_some() => format!("had promised {ballot}"),
        (Activity::Up, Role::Proposer | Role::Acceptor | Role::Learner) => "answered".into(),
    }
}

/// Scrolls so that the selected line is among the `rows` visible ones.
fn scrolled(lines: Vec<Line<'static>>, selected: usize, rows: usize) -> Vec<Line<'static>> {
    let first = (selected + 1).saturating_sub(rows);
    lines.into_iter().skip(first).take(rows).collect()
}

/// The column of a moment.
fn column_of(dashboard: &Dashboard, back_ms: u64, width: usize) -> usize {
    let back = (back_ms.min(dashboard.window_ms) * width as u64).div_ceil(dashboard.window_ms) as usize;
    width.saturating_sub(back.max(1))
}

fn time_axis(dashboard: &Dashboard, view: &View, widths: Widths) -> Line<'static> {
    let width = widths.time;
    let mut letters = vec![' '; width];
    let mut write = |at: usize, text: &str| {
        let at = at.min(width.saturating_sub(text.chars().count()));
        letters.iter_mut().skip(at).zip(text.chars()).for_each(|(letter, new)| *letter = new);
    };
    match view.back_ms {
        Some(back_ms) => write(column_of(dashboard, back_ms, width).saturating_sub(4), &view.clock(back_ms)),
        None => {
            let start = match dashboard.window_ms / 1_000 {
                seconds @ 0..60 => format!("{seconds} s ago"),
                seconds => format!("{} min ago", seconds / 60),
            };
            write(0, &start);
            write(width, "now");
        }
    }
    let each = dashboard.columns.first().map_or(0, |column| column.last + 1 - column.first);
    let each = format_thousands(each * lanes::slots_group(dashboard, widths.slots) as u64);
    let unit = if widths.slots > 10 { " slots" } else { "" };
    let text: String = letters.into_iter().collect();
    let before = widths.before();
    Line::styled(
        format!("{:before$}{text}  {SLOTS} = {each}{unit}", ""),
        Style::new().add_modifier(Modifier::DIM),
    )
}

fn happened(dashboard: &Dashboard, view: &View, area: Rect) -> Vec<Line<'static>> {
    let mut lines = vec![Line::styled(" What happened", Style::new().add_modifier(Modifier::BOLD))];
    if dashboard.happened.is_empty() {
        lines.push(Line::raw(" No events since `synod top` started."));
    }
    let is_selected = |happened: &ClusterEvent| {
        view.back_ms.is_some_and(|back| happened.ago_ms.abs_diff(back) <= SIMULTANEOUS_MS)
    };
    let rows = area.height.saturating_sub(1) as usize;
    let selected = dashboard.happened.iter().position(is_selected).unwrap_or(0);
    let shown: Range<usize> = (selected + 1).saturating_sub(rows)..dashboard.happened.len();
    lines.extend(dashboard.happened[shown].iter().take(rows).map(|happened| {
        let (mark, style) = match is_selected(happened) {
            true => ('›', Style::new().add_modifier(Modifier::REVERSED)),
            false => (' ', Style::new()),
        };
        Line::styled(format!("{mark}{} {}", view.clock(happened.ago_ms), happened.sentence), style)
    }));
    lines
}

fn why(frame: &mut Frame<'_>, lane: &Lane, area: Rect) {
    let title = format!("{} {}", lane.id, lane.words);
    let mut lines = vec![Line::styled(title, Style::new().add_modifier(Modifier::BOLD))];
    lines.push(Line::raw(lane.why.join(" ")));
    let inside = Rect { x: area.x + 1, width: area.width - 2, ..area };
    frame.render_widget(Paragraph::new(lines).wrap(Wrap { trim: true }), inside);
}

fn keys() -> Line<'static> {
    let keys = [("↑↓", "process"), ("enter", "why"), ("←→", "what happened"), ("esc", "now"), ("q", "quit")];
    let spans = keys.into_iter().flat_map(|(key, does)| {
        let bold = Style::new().add_modifier(Modifier::BOLD);
        [Span::styled(format!(" {key}"), bold), Span::raw(format!(" {does} "))]
    });
    Line::from(spans.collect::<Vec<_>>())
}

impl View {
    /// Formats the time of day `ago_ms` before now.
    fn clock(&self, ago_ms: u64) -> String {
        self.now.wrapping_sub(Duration::from_millis(ago_ms)).strftime("%H:%M:%S").to_string()
    }
}

/// At most `width` characters.
fn cut(text: &str, width: usize) -> String {
    match text.chars().count() > width {
        true => text.chars().take(width - 1).chain(['…']).collect(),
        false => text.into(),
    }
}

#[cfg(test)]
mod tests;
