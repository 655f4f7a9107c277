"""Formats numbers, Markdown tables and the chart."""

import math
from statistics import median
from typing import NamedTuple

# The layout of the chart, in pixels.
WIDTH = 736
HEADING_X = 16
NAME_X = 82
AXIS_X = 264  # Where the axis starts.
DECADE = 68  # The length of a factor of ten.
TITLE_Y = 22
LEGEND_Y = 48
FIRST_ROW_Y = 92
ROW_HEIGHT = 22
GROUP_GAP = 12

# The axis has a tick at every power of ten, starting at this number of microseconds.
AXIS_START = 10
TICK_LABELS = ["10 µs", "100 µs", "1 ms", "10 ms", "100 ms", "1 s", "10 s"]

BLUE = "#2563eb"
GREY = "#9ca3af"
BOLD = ' font-weight="bold"'
CAPTION = ' text-anchor="middle" font-size="11" fill="#4b5563"'


class Waits(NamedTuple):
    """How long the clients of one lock waited, in microseconds."""

    p50: float
    p99: float
    longest: float


def number(value, digits=3):
    """Rounds to significant digits."""
    if value == 0:
        return "0"
    value = float(f"{value:.{digits}g}")
    places = digits - 1 - math.floor(math.log10(abs(value)))
    return f"{value:,.{max(places, 0)}f}"


def with_range(values, show=number):
    """Formats the median, followed by the lowest and the highest value if they differ."""
    middle = show(median(values))
    low = show(min(values))
    high = show(max(values))
    return middle if low == high else f"{middle} ({low}–{high})"


def ratio_with_range(ratios):
    def show(ratio):
        return f"{ratio:.2f}" if ratio < 10 else f"{ratio:.1f}"

    return with_range(ratios, show)


def percent(fraction):
    return f"{fraction:.0%}"


def duration(micros):
    if micros < 1e3:
        return f"{number(micros, 2)} µs"
    if micros < 1e6:
        return f"{number(micros / 1e3, 2)} ms"
    return f"{number(micros / 1e6, 2)} s"


def mebibytes(size):
    return f"{number(size / 2**20, 2)} MiB"


def table(rows, missing="Not measured"):
    """Each row maps headings to cells. The first row has all the headings."""

    def line(cells):
        return "| " + " | ".join(cells) + " |"

    headings = list(rows[0])
    lines = [line(headings), "|---" * len(headings) + "|"]
    for row in rows:
        lines.append(line(row.get(heading, missing) for heading in headings))
    return "\n".join(lines)


def waits_chart(groups):
    """Returns an SVG image. `groups` maps each heading to the `Waits` of its locks, by name."""
    rows = []
    y = FIRST_ROW_Y
    for heading, group in groups.items():
        rows.append(text(HEADING_X, y, heading, BOLD))
        for name, waits in group.items():
            rows += waits_row(y, name, waits)
            y += ROW_HEIGHT
        y += GROUP_GAP

    # The axis is just below the last row, and leaves room for its labels.
    axis_y = y - 20
    height = axis_y + 30

    title = "Wait for a key that eight clients hold for 1 ms each (logarithmic scale)"
    elements = [
        f'<rect width="{WIDTH}" height="{height}" fill="#fff"/>',
        text(HEADING_X, TITLE_Y, title, BOLD),
        *legend(),
        *grid(axis_y),
        *rows,
    ]
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}"'
        f' viewBox="0 0 {WIDTH} {height}" font-family="sans-serif" font-size="13">\n'
        + "".join(f"  {element}\n" for element in elements)
        + "</svg>\n"
    )


def legend():
    spacing = 80
    p50_x = AXIS_X + 20
    p99_x = p50_x + spacing
    longest_x = p99_x + spacing
    caption_y = LEGEND_Y + 15
    return [
        *box_plot(LEGEND_Y, p50_x, p99_x, longest_x, GREY),
        text(p50_x, caption_y, "median", CAPTION),
        text(p99_x, caption_y, "p99", CAPTION),
        text(longest_x, caption_y, "longest", CAPTION),
    ]


def grid(axis_y):
    top_y = FIRST_ROW_Y - 14
    label_y = axis_y + 12
    elements = []
    for index, label in enumerate(TICK_LABELS):
        x = AXIS_X + index * DECADE
        elements.append(f'<path d="M{x} {top_y}V{axis_y}" stroke="#e5e7eb"/>')
        elements.append(text(x, label_y, label, CAPTION))
    return elements


def waits_row(y, name, waits):
    colour = BLUE if name == "fairlock" else GREY
    longest_x = position(waits.longest)
    label_x = longest_x + 10
    return [
        text(NAME_X, y, name),
        *box_plot(y, position(waits.p50), position(waits.p99), longest_x, colour),
        text(label_x, y, duration(waits.longest)),
    ]


def position(micros):
    """Returns the x coordinate of a wait. One that is too short for the axis is at its start."""
    decades = math.log10(max(micros, AXIS_START) / AXIS_START)
    return round(AXIS_X + DECADE * decades)


def box_plot(y, p50_x, p99_x, longest_x, colour):
    """Draws a whisker to the longest wait, a bar to the p99, and a circle at the median."""
    stroke = f'stroke="{colour}" stroke-width="2"'
    return [
        f'<path d="M{p50_x} {y}H{longest_x}v-6v12" fill="none" {stroke}/>',
        f'<path d="M{p50_x} {y}H{p99_x}" stroke="{colour}" stroke-width="10"/>',
        f'<circle cx="{p50_x}" cy="{y}" r="5" fill="#fff" {stroke}/>',
    ]


def text(x, y, content, style=""):
    """Draws text that is vertically centred on `y`."""
    baseline = y + 4
    return f'<text x="{x}" y="{baseline}"{style}>{content}</text>'
