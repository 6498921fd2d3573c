"""Draws line charts of cost against the number of pods, as SVG."""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from html import escape

COLUMNS = 2
LEGEND_HEIGHT = 40
CELL_WIDTH = 420
CELL_HEIGHT = 280
# The edges of the axes within a cell.
LEFT = 60
RIGHT = 335
TOP = 40
BOTTOM = 235
LINE_HEIGHT = 13
MAX_GRID_STEPS = 5
# From Okabe and Ito's palette, for colour-blind readers.
COLOURS = ["#0072b2", "#009e73", "#d55e00", "#cc79a7"]
DASHES = ' stroke-dasharray="5 4"'


@dataclass
class Line:
    """A value for each size. Lines of one name have one colour, and a tuned one is dashed."""

    name: str
    is_tuned: bool
    values: list[float]


@dataclass
class Chart:
    """Lines over the same sizes. Both axes are linear and start at zero."""

    title: str
    decimals: int
    sizes: list[int]
    lines: list[Line]

    def grid(self) -> list[float]:
        """Round values from zero to at least the highest value."""
        highest = max(1, *(max(line.values) for line in self.lines))
        power = 10 ** math.floor(math.log10(highest / MAX_GRID_STEPS))
        step = next(power * factor for factor in (1, 2, 5, 10) if power * factor * MAX_GRID_STEPS >= highest)
        return [step * index for index in range(math.ceil(highest / step) + 1)]

    def x(self, pods: int) -> float:
        """The position of a size."""
        return round(LEFT + (RIGHT - LEFT) * pods / max(1, *self.sizes), 1)

    def y(self, value: float) -> float:
        """The position of a value."""
        return round(BOTTOM - (BOTTOM - TOP) * value / self.grid()[-1], 1)


def text(x: float, y: float, words: str, anchor: str = "start", colour: str = "#333") -> str:
    """A label whose middle is at the height y."""
    return f'<text x="{x:g}" y="{y + 4:g}" text-anchor="{anchor}" fill="{colour}">{escape(words)}</text>'


def axes(chart: Chart) -> Iterator[str]:
    """The title, the grid and its labels."""
    yield f'<g font-size="14" font-weight="bold">{text(LEFT, TOP / 2, chart.title)}</g>'

    for value in chart.grid():
        yield f'<path d="M{LEFT} {chart.y(value)}H{RIGHT}" stroke="#ddd"/>'
        yield text(LEFT - 8, chart.y(value), f"{value:,g}", "end")

    for pods in chart.sizes:
        yield text(chart.x(pods), BOTTOM + 15, str(pods), "middle")
    yield text((LEFT + RIGHT) / 2, BOTTOM + 28, "pods", "middle")


def curve(chart: Chart, line: Line, colour: str) -> Iterator[str]:
    """A line with a dot for each measurement."""
    points = [(chart.x(pods), chart.y(value)) for pods, value in zip(chart.sizes, line.values, strict=True)]
    path = " ".join(f"{x},{y}" for x, y in points)
    dashes = DASHES if line.is_tuned else ""

    yield f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="1.5"{dashes}/>'
    yield from (f'<circle cx="{x}" cy="{y}" r="2.5" fill="{colour}"/>' for x, y in points)


def curves(chart: Chart, colours: dict[str, str]) -> Iterator[str]:
    """The lines, each with its last value beside it."""
    label_y = math.inf
    for line in sorted(chart.lines, key=lambda line: line.values[-1]):
        yield from curve(chart, line, colours[line.name])

        # From the lowest up, so that each label can make way for the one below it.
        label_y = min(chart.y(line.values[-1]), label_y - LINE_HEIGHT)
        label = f"{line.values[-1]:,.{chart.decimals}f}{' tuned' if line.is_tuned else ''}"
        yield text(RIGHT + 8, label_y, label, colour=colours[line.name])


def legend(chart: Chart, colours: dict[str, str]) -> Iterator[str]:
    """The names of the lines, in a row."""
    x = LEFT
    for name, colour in colours.items():
        yield f'<path d="M{x} {LEGEND_HEIGHT / 2}h20" stroke="{colour}" stroke-width="3"/>'
        yield text(x + 26, LEGEND_HEIGHT / 2, name)
        x += 44 + 7 * len(name)

    if any(line.is_tuned for line in chart.lines):
        yield f'<path d="M{x} {LEGEND_HEIGHT / 2}h23" stroke="#333" stroke-width="1.5"{DASHES}/>'
        yield text(x + 28, LEGEND_HEIGHT / 2, "tuned runtime")


def svg(charts: list[Chart]) -> str:
    """One image of charts that have the same lines."""
    width = COLUMNS * CELL_WIDTH
    height = LEGEND_HEIGHT + math.ceil(len(charts) / COLUMNS) * CELL_HEIGHT
    names = dict.fromkeys(line.name for line in charts[0].lines)
    colours = {name: COLOURS[index] for index, name in enumerate(names)}
    size = f'width="{width}" height="{height}" viewBox="0 0 {width} {height}"'

    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="12">',
        "<title>The cost of a whole node against its number of pods</title>",
        '<rect width="100%" height="100%" fill="#fff"/>',
        *legend(charts[0], colours),
    ]
    for index, chart in enumerate(charts):
        row, column = divmod(index, COLUMNS)
        parts.append(f'<g transform="translate({column * CELL_WIDTH} {LEGEND_HEIGHT + row * CELL_HEIGHT})">')
        parts += [*axes(chart), *curves(chart, colours), "</g>"]

    return "\n".join([*parts, "</svg>\n"])
