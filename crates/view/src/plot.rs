//! `synod-view plot`: draws a workload's throughput and latency over time, and marks the faults in
//! the supervisor's timeline. Both files carry the wall-clock time, which aligns them.

mod chart;

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;
use synod_client::workload::Second;
use synod_console::{eprintln, println};
use synod_protocol::input::read_at_most;
use synod_supervisor::WhichSupervisor;
use synod_supervisor::timeline::{Action, Event, Line};

use chart::{Mark, Run};

/// The size limit of each input. The rows of a whole day have about 10 MiB.
const MAX_FILE_MIB: u64 = 128;

/// The arguments of `synod-view plot`.
#[derive(Debug, Args)]
pub struct Plot {
    /// The rows that `synod workload --per-second FILE` has written
    #[arg(value_name = "FILE")]
    rows: PathBuf,
    /// Write the SVG to this file instead of standard output
    #[arg(long, short, value_name = "FILE", value_parser = svg_path)]
    output: Option<PathBuf>,
    /// The title of the chart
    #[arg(long, value_name = "TEXT", default_value = "Throughput and latency")]
    title: String,
    /// A timeline.jsonl with the faults [default: that of the selected supervisor]
    #[arg(long, value_name = "FILE", conflicts_with_all = ["data_dir", "cluster", "endpoints"])]
    timeline: Option<PathBuf>,
    #[command(flatten)]
    supervisor: WhichSupervisor,
}

/// Refuses other names, which would be an input of the plot, or promise another format.
fn svg_path(text: &str) -> Result<PathBuf, &'static str> {
    let path = PathBuf::from(text);
    if path.extension().is_some_and(|it| it.eq_ignore_ascii_case("svg")) {
        Ok(path)
    } else {
        Err("the chart is an SVG, so the name must end with .svg")
    }
}

impl Plot {
    /// Reads the files, and writes the SVG.
    pub async fn run(self) -> Result<()> {
        let seconds = parse_rows(&read(&self.rows)?).with_context(|| {
            format!(
                "cannot plot {}\nhint: it must have the rows of one run of `synod workload --per-second FILE`",
                self.rows.display()
            )
        })?;
        let start = seconds[0].time - seconds[0].at;
        let length = seconds[seconds.len() - 1].at;

        let timeline = match self.timeline {
            Some(file) => Some(file),
            None => self.supervisor.timeline().await?,
        };
        let mut marks = Vec::new();
        if let Some(file) = &timeline {
            marks = parse_marks(&read(file)?, start, length)
                .with_context(|| format!("cannot use the timeline {}", file.display()))?;
            eprintln!("events from {} that are marked: {}", file.display(), marks.len());
        } else {
            eprintln!("warning: found no supervisor, so no faults are marked\nhint: pass its --data-dir");
        }

        let svg = Run { title: self.title, seconds, marks }.to_svg()?;
        match &self.output {
            Some(file) => {
                std::fs::write(file, svg).with_context(|| format!("cannot write {}", file.display()))?
            }
            None => println!("{}", svg.trim_end()),
        }
        Ok(())
    }
}

fn read(path: &Path) -> Result<String> {
    let bytes = File::open(path).and_then(|file| read_at_most(file, MAX_FILE_MIB));
    Ok(String::from_utf8_lossy(&bytes.with_context(|| format!("cannot read {}", path.display()))?).into())
}

/// Parses the rows of one run. The summary is skipped, which follows the rows on standard output.
fn parse_rows(text: &str) -> Result<Vec<Second>> {
    let mut seconds = Vec::<Second>::new();
    let is_row = |line: &str| line.starts_with('{') && !line.contains("\"ops_per_s\"");
    for (number, line) in (1..).zip(text.lines()).filter(|(_, line)| is_row(line)) {
        let second: Second =
            serde_json::from_str(line).with_context(|| format!("line {number} is no row"))?;
        let earliest = seconds.last().map_or(0.0, |last| last.at);
        ensure!(second.at >= earliest, "line {number} begins another run");
        seconds.push(second);
    }
    ensure!(seconds.last().is_some_and(|last| last.at > 0.0), "it has no rows");
    Ok(seconds)
}

/// Finds the events of the `length` seconds after the wall-clock time `start`. Lines that can't be
/// parsed are skipped, because the file may begin with runs of an earlier release.
fn parse_marks(text: &str, start: f64, length: f64) -> Result<Vec<Mark>> {
    let mut lines = text.lines().filter_map(|line| serde_json::from_str::<Line>(line).ok()).peekable();
    ensure!(lines.peek().is_some(), "it has no event with a wall-clock time");
    let marks = lines.filter_map(|line| mark(line, start));
    Ok(marks.filter(|mark| mark.at <= length && mark.at + mark.lasts >= 0.0).collect())
}

fn mark(Line { time, event, .. }: Line, start: f64) -> Option<Mark> {
    let label = |action: Action, nodes: &[String]| format!("{action:?} {}", nodes.join(" ")).to_lowercase();
    let fault = Mark { at: time - start, lasts: 0.0, label: String::new(), is_repair: false };
    Some(match event {
        Event::ByHand { action, nodes, began, .. } => {
            let is_repair = matches!(action, Action::Start | Action::Resume | Action::Heal);
            Mark { at: began - start, label: label(action, &nodes), is_repair, ..fault }
        }
        Event::Fault { what, lasts_ms, action, nodes } => {
            let label = action.map_or(what, |action| label(action, &nodes));
            Mark { lasts: lasts_ms as f64 / 1e3, label, ..fault }
        }
        Event::Died { node, back_in_ms, .. } => {
            Mark { lasts: back_in_ms as f64 / 1e3, label: format!("{node} died"), ..fault }
        }
        Event::StaysDown { node, .. } => Mark { label: format!("{node} exited"), ..fault },
        Event::Stopped { .. } => Mark { label: "down".into(), ..fault },
        Event::Started { .. } => Mark { label: "up".into(), is_repair: true, ..fault },
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROWS: &str = r#"{"time":101,"at":1,"seconds":1,"ok":9,"failed":0,"unknown":0,"p50_us":800,"p99_us":900}
{"time":102,"at":2,"seconds":1,"ok":0,"failed":0,"unknown":3,"p50_us":null,"p99_us":null}
"#;
    const TIMELINE: &str = r#"{"at_s":1,"event":"by_hand","what":"from an earlier release"}
{"time":50,"at_s":1,"event":"fault","what":"","lasts_ms":9,"action":"kill","nodes":["a5"]}
{"time":99,"at_s":1,"event":"fault","what":"","lasts_ms":1500,"action":"pause","nodes":["p1"]}
{"time":103,"at_s":5,"event":"by_hand","what":"","action":"kill","nodes":["a1","a2"],"began":101.5,"voters":1,"quorum":false}
{"time":104,"at_s":6,"event":"stopped","killed":0,"why":""}"#;

    #[test]
    fn the_chart_replaces_only_an_svg() {
        assert!(svg_path("out/Run.SVG").is_ok());
        assert!(svg_path("run.jsonl").is_err() && svg_path("run.png").is_err());
    }

    #[test]
    fn only_the_faults_during_the_run_are_drawn() {
        let marks = parse_marks(TIMELINE, 100.0, 2.0).unwrap();
        let found = Vec::from_iter(marks.iter().map(|mark| (mark.at, mark.label.as_str())));
        assert_eq!(found, [(-1.0, "pause p1"), (1.5, "kill a1 a2")]);

        let svg = Run { title: "a < b".into(), seconds: parse_rows(ROWS).unwrap(), marks }.to_svg().unwrap();
        assert!(svg.contains("kill a1 a2") && svg.contains("a &lt; b"), "{svg}");
    }

    #[test]
    fn a_run_without_any_answer_is_drawn() {
        let seconds = parse_rows(ROWS.lines().nth(1).unwrap()).unwrap();
        assert!(
            Run { title: String::new(), seconds, marks: Vec::new() }.to_svg().unwrap().contains("</svg>")
        );
    }

    #[test]
    fn other_files_are_refused() {
        assert_eq!(parse_rows(&format!("{ROWS}{{\"ops_per_s\":1}}")).unwrap().len(), 2);
        for (text, why) in
            [("", "no rows"), (TIMELINE, "line 1 is no row"), (&ROWS.repeat(2)[..], "another run")]
        {
            assert!(parse_rows(text).unwrap_err().to_string().contains(why), "{why}");
        }
        assert!(parse_marks(ROWS, 100.0, 2.0).is_err());
    }
}
