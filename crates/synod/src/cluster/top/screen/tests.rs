//! Whole screens as text.

use jiff::civil::time;
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use synod_admin::monitor::{Ballot, ClusterEvent, Column, Span, Throughput, Verdict};

use super::*;

fn span(from_s: u64, to_s: u64, doing: Activity, ballot: Option<&str>) -> Span {
    Span { from_ms: from_s * 1_000, to_ms: to_s * 1_000, doing, ballot: ballot.map(str::to_string) }
}

fn lane(id: &str, role: Role, words: &str, since_s: Option<u64>, spans: Vec<Span>) -> Lane {
    Lane {
        id: id.into(),
        role,
        address: String::new(),
        up: Some(spans.last().is_some_and(|span| span.doing != Activity::Down)),
        words: words.into(),
        since_ms: since_s.map(|since| since * 1_000),
        notable: words.starts_with("catching up") || words == "no answer",
        why: vec![
            "It has promised 5.p3: it refuses every lower ballot.".into(),
            "It missed 12,031 slots.".into(),
        ],
        spans,
        columns: (role != Role::Proposer).then_some(if id == "a4" { 11 } else { 40 }),
    }
}

/// p2 died 130 s ago, p3 leads; a4 was away and catches up.
fn dashboard() -> Dashboard {
    let idle = || vec![span(300, 0, Activity::Up, None)];
    let promised =
        || vec![span(300, 130, Activity::Up, Some("4.p2")), span(130, 0, Activity::Up, Some("5.p3"))];
    let mut lanes = vec![
        lane("p1", Role::Proposer, "watches p3", None, idle()),
        lane(
            "p2",
            Role::Proposer,
            "no answer",
            Some(130),
            vec![span(300, 130, Activity::Leads, Some("4.p2")), span(130, 0, Activity::Down, None)],
        ),
        lane(
            "p3",
            Role::Proposer,
            "leads",
            Some(130),
            vec![span(300, 130, Activity::Up, None), span(130, 0, Activity::Leads, Some("5.p3"))],
        ),
    ];
    lanes.extend(["a1", "a2", "a3"].map(|id| lane(id, Role::Acceptor, "has everything", None, promised())));
    lanes.push(lane(
        "a4",
        Role::Acceptor,
        "catching up, 12,031 to go",
        None,
        vec![
            span(300, 130, Activity::Up, Some("4.p2")),
            span(130, 60, Activity::Up, Some("5.p3")),
            span(60, 20, Activity::Down, None),
            span(20, 0, Activity::Behind, Some("5.p3")),
        ],
    ));
    lanes.push(lane("a5", Role::Acceptor, "has everything", None, promised()));
    lanes.extend(["l1", "l2", "l3"].map(|id| lane(id, Role::Learner, "has everything", None, idle())));
    let columns = (0..40).map(|column| Column {
        first: column * 500 + 1,
        last: (column + 1) * 500,
        ballot: Some(if column < 4 { "4.p2" } else { "5.p3" }.into()),
    });
    let happened = [
        (60_000, "a4 stopped answering, and came back after 40 s."),
        (130_000, "p3 was elected at 5.p3, after 0.3 s without a leader."),
        (130_300, "p2 stopped answering while it led."),
    ];
    Dashboard {
        name: "test".into(),
        window_ms: 300_000,
        verdict: Verdict {
            mood: Severity::Fair,
            sentence: "Working. 1 more acceptor may fail.".into(),
            reason: "It could be 2, but a4 is catching up: 12,031 slots to go, about 8 s.".into(),
        },
        leader: None,
        work: Throughput {
            unit: "writes a second",
            half_within_us: Some(580),
            most_within_us: Some(1_200),
            per_s: Some(1_204),
            seconds: (0..300).map(|second| Some(if second == 170 { 300 } else { 1_200 })).collect(),
        },
        ballots: [("4.p2", 0), ("5.p3", 1)].map(|(name, number)| Ballot { name: name.into(), number }).into(),
        lanes,
        gaps: Vec::new(),
        happened: happened
            .map(|(ago_ms, sentence)| ClusterEvent { ago_ms, sentence: sentence.into() })
            .into(),
        columns: columns.collect(),
    }
}

fn view() -> View {
    View { now: time(14, 6, 22, 0), colours: true, lane: None, why: false, back_ms: None }
}

fn drawn(width: u16, height: u16, view: &View) -> Terminal<TestBackend> {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| draw(frame, &dashboard(), view)).unwrap();
    terminal
}

#[track_caller]
fn assert_drawn(width: u16, height: u16, view: &View, expected: &str) {
    let terminal = drawn(width, height, view);
    let cells = terminal.backend().buffer().content();
    let lines =
        cells.chunks(width.into()).map(|line| line.iter().map(|cell| cell.symbol()).collect::<String>());
    let text: String = lines.map(|line| format!("{}\n", line.trim_end())).collect();
    assert!(text == expected, "drawn:\n{text}\nexpected:\n{expected}");
}

#[test]
fn a_small_terminal_shows_it_all() {
    assert_drawn(80, 24, &view(), include_str!("80x24.txt"));
}

#[test]
fn a_large_terminal_shows_more_time_and_more_slots() {
    assert_drawn(120, 40, &view(), include_str!("120x40.txt"));
}

fn text(terminal: &Terminal<TestBackend>) -> String {
    terminal.backend().buffer().content().iter().map(|cell| cell.symbol()).collect()
}

#[test]
fn why_a_process_is_as_it_is_takes_the_place_of_what_happened() {
    let text = text(&drawn(80, 24, &View { lane: Some(6), why: true, ..view() }));
    assert!(
        text.contains("›a4 catching up") && text.contains("refuses every lower ballot. It missed"),
        "{text}"
    );
    assert!(!text.contains("What happened  "), "{text}");
}

#[test]
fn a_moment_shows_what_each_process_did_then() {
    let text = text(&drawn(80, 24, &View { back_ms: Some(130_300), ..view() }));
    for expected in ["p2 led at 4.p2", "p3 answered", "a4 had promised 4.p2", "›14:04:11 p2 stopped"] {
        assert!(text.contains(expected), "no {expected:?} in {text}");
    }
}

#[test]
fn the_selected_lane_is_shown_though_not_all_fit() {
    let text = text(&drawn(80, 16, &View { lane: Some(10), ..view() }));
    assert!(text.contains("›l3") && !text.contains("p1 watches"), "{text}");
}

#[test]
fn a_tiny_window_has_room_for_the_verdict() {
    let text = text(&drawn(40, 8, &view()));
    assert!(text.contains("1 more acceptor may fail.") && !text.contains("p1 "), "{text}");
}

#[test]
fn without_colours_nothing_has_one() {
    let colours = |view: &View| {
        let terminal = drawn(80, 24, view);
        let cells = terminal.backend().buffer().content();
        cells.iter().filter(|cell| cell.fg != Color::Reset || cell.bg != Color::Reset).count()
    };
    assert!(colours(&view()) > 0);
    assert_eq!(colours(&View { colours: false, ..view() }), 0);
}

#[test]
fn each_second_and_each_span_has_its_own_column_and_style() {
    let (dashboard, paint) = (dashboard(), Paint { colours: true });
    assert!(lanes::work(&dashboard, 600).iter().all(|(letter, _)| *letter != ' '));
    let cells = lanes::timeline(&dashboard, &dashboard.lanes[1], 300, paint);
    assert_eq!(cells.iter().position(|(letter, _)| *letter == '✕'), Some(170));
    let spans = lanes::text(cells.clone());
    assert!(spans.iter().flat_map(|span| span.content.chars().map(|letter| (letter, span.style))).eq(cells));
}
