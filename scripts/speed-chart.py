#!/usr/bin/env python3
"""Draws the table of `scripts/etcd-clients.sh speed -cases workloads,others` as an SVG chart.

    scripts/speed-chart.py deploy/docs/speed.md >deploy/docs/speed.svg

The input is the benchmark's output for Synod and etcd, or a page that quotes its table. Without a
file, it is read from standard input. Each workload gets a bar for its ratio of throughput and one
for its ratio of CPU time, on a logarithmic scale.
"""

import argparse
import math
import statistics
import sys
from dataclasses import dataclass
from html import escape
from itertools import takewhile
from pathlib import Path

# Lengths are in pixels.
MARGIN = 16
LETTER_WIDTH = 6.7  # a generous average, because SVG text can't be measured in advance
PANEL_WIDTH = 260
PANEL_GAP = 28
VALUE_WIDTH = 36  # the space for a number beyond the longest bar
HEADER_HEIGHT = 100
ROW_HEIGHT = 19
BAR_HEIGHT = 11

# The chart paints its own background, because a page's theme may differ from the system's.
# Blue and orange stay distinct for colour-blind readers.
STYLE = """
text { font: 12px system-ui, sans-serif; fill: #1f2328 }
.title { font-size: 15px; font-weight: 600 } .strong { font-weight: 600 } .note { fill: #59636e }
.page { fill: #fff } .stripe { fill: #f3f5f7 } .grid { stroke: #d1d9e0 } .parity { stroke: #59636e }
.better { fill: #0969da } .worse { fill: #d4600a }
@media (prefers-color-scheme: dark) {
  text { fill: #e6edf3 } .note { fill: #9198a1 }
  .page { fill: #0d1117 } .stripe { fill: #161c25 } .grid { stroke: #30363d } .parity { stroke: #9198a1 }
  .better { fill: #4493f8 } .worse { fill: #f0883e }
}
"""


@dataclass(frozen=True)
class Workload:
    """One row of the table. The ratios are Synod's figure divided by etcd's."""

    name: str
    throughput: float
    cpu: float


def parse_ratio(cell: str, workload: str) -> float:
    try:
        ratio = float(cell)
    except ValueError:
        ratio = math.nan
    if not 0 < ratio < math.inf:
        raise ValueError(f"the ratio {cell!r} of {workload!r} isn't a positive number")
    return ratio


def parse(source: str) -> list[Workload]:
    """Reads the one table whose first column is `workload`, without its rows of averages."""
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in source.splitlines()]
    headers = [at for at, row in enumerate(rows) if row[:1] == ["workload"] and row.count("ratio") == 2]
    if len(headers) != 1:
        raise ValueError(f"expected one table of workloads with two ratios, but found {len(headers)}")

    header = rows[headers[0]]
    throughput, cpu = (at for at, title in enumerate(header) if title == "ratio")
    workloads = []
    for row in takewhile(bool, rows[headers[0] + 2 :]):
        name = row[0].removeprefix("• ")
        if len(row) != len(header):
            raise ValueError(f"the row of {name!r} has {len(row)} columns instead of {len(header)}")
        # Averages have no number of clients.
        if row[1]:
            workloads.append(Workload(name, parse_ratio(row[throughput], name), parse_ratio(row[cpu], name)))
    if not workloads:
        raise ValueError("the table has no workloads")
    return workloads


def text(x: float, y: float, content: str, anchor: str = "start", style: str = "") -> str:
    attribute = f' class="{style}"' if style else ""
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}"{attribute}>{escape(content, quote=False)}</text>'


def rectangle(x: float, y: float, width: float, height: float, style: str) -> str:
    return f'<rect x="{x:.1f}" y="{y:.0f}" width="{width:.1f}" height="{height:.0f}" class="{style}"/>'


def row_top(row: int) -> int:
    return HEADER_HEIGHT + row * ROW_HEIGHT


def baseline(row: int) -> int:
    return row_top(row) + ROW_HEIGHT - 5


def panel(left: float, title: str, ratios: list[float], *, higher_is_better: bool) -> list[str]:
    """Draws one bar per ratio, starting at the line where both stores are equal."""
    lowest = math.log2(min(*ratios, 0.5))
    highest = math.log2(max(*ratios, 2))
    doubling = (PANEL_WIDTH - 2 * VALUE_WIDTH) / (highest - lowest)

    def position(ratio: float) -> float:
        return left + VALUE_WIDTH + (math.log2(ratio) - lowest) * doubling

    middle = left + PANEL_WIDTH / 2
    shapes = [
        text(middle, HEADER_HEIGHT - 42, title, "middle", "strong"),
        text(middle, HEADER_HEIGHT - 26, "higher is better" if higher_is_better else "lower is better", "middle", "note"),
    ]

    # A wide range gets fewer ticks, so that their labels don't overlap.
    step = math.ceil(30 / doubling)
    for power in range(math.ceil(lowest / step) * step, math.floor(highest) + 1, step):
        x = position(2.0**power)
        style = "grid" if power else "parity"
        shapes.append(f'<path d="M{x:.1f} {HEADER_HEIGHT}V{row_top(len(ratios))}" class="{style}"/>')
        shapes.append(text(x, HEADER_HEIGHT - 6, f"1/{2**-power}" if power < 0 else str(2**power), "middle", "note"))

    for row, ratio in enumerate(ratios):
        start, end = sorted([position(1), position(ratio)])
        style = "better" if (ratio > 1) == higher_is_better else "worse"
        shapes.append(rectangle(start, row_top(row) + (ROW_HEIGHT - BAR_HEIGHT) / 2, end - start, BAR_HEIGHT, style))
        if ratio >= 1:
            shapes.append(text(end + 4, baseline(row), f"{ratio:.2f}"))
        else:
            shapes.append(text(start - 4, baseline(row), f"{ratio:.2f}", "end"))
    return shapes


def chart(workloads: list[Workload]) -> str:
    """Draws the workloads, with Synod's worst throughput first, and then their medians."""
    median = Workload(
        f"median of all {len(workloads)}",
        statistics.median(one.throughput for one in workloads),
        statistics.median(one.cpu for one in workloads),
    )
    rows = [*sorted(workloads, key=lambda one: one.throughput), median]
    title = "Synod's results as multiples of etcd's, on a logarithmic scale"
    names_end = MARGIN + LETTER_WIDTH * max(len(one.name) for one in rows)
    names_end = max(names_end, 280)  # the legend needs this much
    second_panel = names_end + PANEL_WIDTH + PANEL_GAP
    width = round(second_panel + PANEL_WIDTH + MARGIN)
    height = row_top(len(rows)) + MARGIN

    shapes = [rectangle(0, 0, width, height, "page"), text(MARGIN, 28, title, style="title")]
    for x, style, meaning in [(MARGIN, "better", "Synod is better"), (MARGIN + 130, "worse", "etcd is better")]:
        shapes += [rectangle(x, 48, BAR_HEIGHT, BAR_HEIGHT, style), text(x + BAR_HEIGHT + 6, 58, meaning)]
    for row, one in enumerate(rows):
        if row % 2 == 0:
            shapes.append(rectangle(MARGIN, row_top(row), width - 2 * MARGIN, ROW_HEIGHT, "stripe"))
        shapes.append(text(names_end - 6, baseline(row), one.name, "end", "strong" if one is median else ""))
    shapes += panel(names_end, "Throughput", [one.throughput for one in rows], higher_is_better=True)
    shapes += panel(second_panel, "Server CPU time per request", [one.cpu for one in rows], higher_is_better=False)

    size = f'width="{width}" height="{height}" viewBox="0 0 {width} {height}"'
    opening = [f'<svg xmlns="http://www.w3.org/2000/svg" {size} role="img">', f"<title>{title}</title>"]
    return "\n".join([*opening, f"<style>{STYLE}</style>", *shapes, "</svg>\n"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("file", nargs="?", type=Path, help="the benchmark's output, or a page with its table")
    file = parser.parse_args().file
    try:
        source = file.read_bytes() if file else sys.stdin.buffer.read()
        workloads = parse(source.decode())
    except (OSError, ValueError) as error:
        sys.exit(f"speed-chart.py: {error}\nhint: pass the output of `scripts/etcd-clients.sh speed -cases workloads,others`")
    sys.stdout.buffer.write(chart(workloads).encode())


if __name__ == "__main__":
    main()
