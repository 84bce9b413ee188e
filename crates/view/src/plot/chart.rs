//! Draws a run as an SVG with two panels over one time axis: throughput above, and latency below on
//! a logarithmic scale. Faults are marked in both panels, and named above them.

use anyhow::Result;
use plotters::coord::Shift;
use plotters::prelude::{
    ChartBuilder, Circle, Color, DrawingArea, IntoDrawingArea, IntoFont, IntoLogRange, PathElement, RGBColor,
    Rectangle, SVGBackend, WHITE,
};
use synod_client::workload::Second;

/// The size of the picture, and the heights at which its panels begin, in pixels.
const SIZE: (u32, u32) = (900, 560);
const PANEL_TOPS: [u32; 2] = [86, 305];
/// The space to the left and to the right of the time axis, in pixels.
const LEFT: i32 = 84;
const RIGHT: i32 = 100;

const FONT: &str = "sans-serif";
/// The names of the marks stand in this many rows, so that those of close marks don't overlap.
const LABEL_ROWS: usize = 3;

// From Okabe and Ito's palette, whose colours also differ for colour-blind readers.
const BLUE: RGBColor = RGBColor(0, 114, 178);
const ORANGE: RGBColor = RGBColor(230, 159, 0);
const RED: RGBColor = RGBColor(213, 94, 0);
const GREEN: RGBColor = RGBColor(0, 158, 115);
const GRID: RGBColor = RGBColor(230, 230, 230);

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// A fault, or its repair.
#[derive(Debug)]
pub(super) struct Mark {
    /// Seconds since the start of the run. It is negative for a fault that lasts into the run.
    pub(super) at: f64,
    /// Seconds until the fault ends, or 0 if it has no planned end.
    pub(super) lasts: f64,
    pub(super) label: String,
    pub(super) is_repair: bool,
}

pub(super) struct Run {
    pub(super) title: String,
    /// The rows, in order. There is at least one.
    pub(super) seconds: Vec<Second>,
    pub(super) marks: Vec<Mark>,
}

impl Run {
    pub(super) fn to_svg(&self) -> Result<String> {
        let mut svg = String::new();
        {
            let picture = SVGBackend::with_string(&mut svg, SIZE).into_drawing_area();
            picture.fill(&WHITE)?;
            picture.draw_text(&self.title, &(FONT, 22).into(), (LEFT, 12))?;

            let panels = picture.split_by_breakpoints([0; 0], PANEL_TOPS);
            self.draw_throughput(&panels[1])?;
            self.draw_latency(&panels[2])?;
            self.draw_marks(&picture)?;
            picture.present()?;
        }
        Ok(svg)
    }

    fn length(&self) -> f64 {
        self.seconds.last().map_or(1.0, |last| last.at)
    }

    fn draw_throughput(&self, panel: &Area<'_>) -> Result<()> {
        // The rate in the few milliseconds of a last row would be noise.
        let rows = self.seconds.iter().filter(|row| row.seconds >= 0.5 || self.seconds.len() == 1);
        let steps = |count: fn(&Second) -> u64| {
            Vec::from_iter(rows.clone().flat_map(|row| {
                let rate = count(row) as f64 / row.seconds.max(0.001);
                [(row.at - row.seconds, rate), (row.at, rate)]
            }))
        };
        let series = [
            ("errors", ORANGE, steps(|row| row.failed + row.unknown)),
            ("succeeded", BLUE, steps(|row| row.ok)),
        ];
        let highest = series.iter().flat_map(|(.., steps)| steps).map(|(_, rate)| *rate).fold(10.0, f64::max);

        let mut chart = builder(panel, 24).build_cartesian_2d(0.0..self.length(), 0.0..highest * 1.1)?;
        chart
            .configure_mesh()
            .max_light_lines(0)
            .bold_line_style(GRID)
            .label_style((FONT, 15))
            .x_label_formatter(&number)
            .y_label_formatter(&number)
            .y_labels(6)
            .y_desc("requests per second")
            .draw()?;

        for (row, (name, colour, steps)) in (0..).zip(series) {
            chart.draw_series([PathElement::new(steps, colour.stroke_width(2))])?;
            draw_name(panel, row, name, colour)?;
        }
        Ok(())
    }

    fn draw_latency(&self, panel: &Area<'_>) -> Result<()> {
        let points = |latency: fn(&Second) -> Option<u64>| {
            let point = |row: &Second| Some((row.at - row.seconds / 2.0, latency(row)?.max(1) as f64 / 1e3));
            Vec::from_iter(self.seconds.iter().map(point))
        };
        let series = [("p99", ORANGE, points(|row| row.p99_us)), ("p50", BLUE, points(|row| row.p50_us))];
        let all = series.iter().flat_map(|(.., points)| points).flatten().map(|(_, millis)| *millis);
        let lowest = 10_f64.powf(all.clone().fold(1.0, f64::min).log10().floor());
        let highest = 10_f64.powf(all.fold(10.0, f64::max).log10().ceil());

        let mut chart =
            builder(panel, 48).build_cartesian_2d(0.0..self.length(), (lowest..highest).log_scale())?;
        chart
            .configure_mesh()
            .max_light_lines(0)
            .bold_line_style(GRID)
            .label_style((FONT, 15))
            .x_label_formatter(&number)
            .y_label_formatter(&number)
            .x_desc("time (s)")
            .y_desc("latency (ms)")
            .draw()?;

        for (row, (name, colour, points)) in (0..).zip(series) {
            // A second without answers has no latency, so the line is interrupted there. Its ends
            // get dots, without which a lone second would be invisible.
            let lines = Vec::from_iter(
                points.split(Option::is_none).map(|line| Vec::from_iter(line.iter().flatten().copied())),
            );
            let ends = lines.iter().flat_map(|line| [line.first(), line.last()]).flatten();
            chart.draw_series(ends.map(|end| Circle::new(*end, 3, colour.filled())))?;
            chart
                .draw_series(lines.into_iter().map(|line| PathElement::new(line, colour.stroke_width(2))))?;
            draw_name(panel, row, name, colour)?;
        }
        Ok(())
    }

    /// Draws each mark across both panels. Its name is left out if no row has space for it.
    fn draw_marks(&self, picture: &Area<'_>) -> Result<()> {
        let (width, bottom) = (SIZE.0 as i32, SIZE.1 as i32 - 48);
        let x_of = |at: f64| {
            LEFT + ((at / self.length()).clamp(0.0, 1.0) * f64::from(width - LEFT - RIGHT - 1)) as i32
        };

        let mut row_ends = [0; LABEL_ROWS];
        for mark in &self.marks {
            let colour = if mark.is_repair { GREEN } else { RED };
            let x = x_of(mark.at);
            let mut top = PANEL_TOPS[0] as i32;
            if mark.lasts > 0.0 {
                let corners = [(x, top), (x_of(mark.at + mark.lasts), bottom)];
                picture.draw(&Rectangle::new(corners, colour.mix(0.12).filled()))?;
            }

            let font = (FONT, 15).into_font().color(&colour);
            let label_width = picture.estimate_text_size(&mark.label, &font)?.0 as i32;
            let left = (x + 4).min(width - label_width).max(0);
            if let Some(row) = row_ends.iter().position(|end| *end < left) {
                row_ends[row] = left + label_width + 8;
                top -= 15 * (LABEL_ROWS - row) as i32;
                picture.draw_text(&mark.label, &font, (left, top))?;
            }
            picture.draw(&PathElement::new([(x, top), (x, bottom)], colour.mix(0.8)))?;
        }
        Ok(())
    }
}

/// A panel with `below` pixels for the labels of its time axis.
fn builder<'a, 'b>(panel: &'a Area<'b>, below: i32) -> ChartBuilder<'a, 'a, SVGBackend<'b>> {
    let mut builder = ChartBuilder::on(panel);
    builder.margin_top(6).margin_left(12).margin_right(RIGHT);
    builder.y_label_area_size(LEFT - 12).x_label_area_size(below);
    builder
}

/// Names a line in the margin to the right of its panel, where the name hides no data.
fn draw_name(panel: &Area<'_>, row: i32, name: &str, colour: RGBColor) -> Result<()> {
    let position = (SIZE.0 as i32 - RIGHT + 12, 12 + 20 * row);
    Ok(panel.draw_text(name, &(FONT, 17).into_font().color(&colour), position)?)
}

/// The label of a tick, without trailing zeros.
fn number(value: &f64) -> String {
    ((value * 1e3).round() / 1e3).to_string()
}
