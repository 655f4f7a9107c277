"""Formats numbers, Markdown tables and the chart."""

import math
from statistics import median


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
    return with_range(ratios, lambda ratio: f"{ratio:.{2 if ratio < 10 else 1}f}")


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


def table(rows):
    """Each row maps headings to cells. The first row has all the headings."""
    headings = list(rows[0])
    cells = [[row.get(heading, "Not measured") for heading in headings] for row in rows]
    header, *body = ("| " + " | ".join(line) + " |" for line in [headings, *cells])
    return "\n".join([header, "|---" * len(headings) + "|", *body])


def waits_chart(groups):
    """Returns an SVG image of waits. Each group maps names to p50, p99 and maximum microseconds."""
    # All lengths are in pixels.
    width = 736
    left = 264  # The position of 10 µs, where the axis starts.
    decade = 68  # The length of a factor of ten.
    top = 92
    step = 22  # The height of a row.
    gap = 12  # The space between two groups.
    bottom = top + sum(step * len(group) + gap for group in groups.values()) - 20

    def x(micros):
        return round(left + decade * math.log10(max(micros, 10) / 10))

    def text(x, y, content, style=""):
        return f'<text x="{x}" y="{y + 4}"{style}>{content}</text>'

    def mark(y, p50, p99, longest, colour):
        line = f'stroke="{colour}" stroke-width="2"'
        return [
            f'<path d="M{p50} {y}H{longest}v-6v12" fill="none" {line}/>',
            f'<path d="M{p50} {y}H{p99}" stroke="{colour}" stroke-width="10"/>',
            f'<circle cx="{p50}" cy="{y}" r="5" fill="#fff" {line}/>',
        ]

    bold = ' font-weight="bold"'
    caption = ' text-anchor="middle" font-size="11" fill="#4b5563"'

    # The title and the legend.
    title = "Wait for a key that eight clients hold for 1 ms each (logarithmic scale)"
    lines = [text(16, 22, title, bold), *mark(48, left + 20, left + 100, left + 180, "#9ca3af")]
    for index, label in enumerate(["median", "p99", "longest"]):
        lines.append(text(left + 20 + 80 * index, 63, label, caption))

    # The axis and its grid.
    for power, label in enumerate(["10 µs", "100 µs", "1 ms", "10 ms", "100 ms", "1 s", "10 s"], 1):
        lines.append(f'<path d="M{x(10**power)} {top - 14}V{bottom}" stroke="#e5e7eb"/>')
        lines.append(text(x(10**power), bottom + 12, label, caption))

    # A row for each lock.
    y = top
    for heading, group in groups.items():
        lines.append(text(16, y, heading, bold))
        for name, waits in group.items():
            lines.append(text(82, y, name))
            lines += mark(y, *map(x, waits), "#2563eb" if name == "fairlock" else "#9ca3af")
            lines.append(text(x(waits[-1]) + 10, y, duration(waits[-1])))
            y += step
        y += gap

    height = bottom + 30
    lines = [f'<rect width="{width}" height="{height}" fill="#fff"/>', *lines]
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}"'
        f' viewBox="0 0 {width} {height}" font-family="sans-serif" font-size="13">\n'
        + "".join(f"  {line}\n" for line in lines)
        + "</svg>\n"
    )
