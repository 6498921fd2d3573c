"""Prints and plots the costs."""

import os
from collections.abc import Callable
from dataclasses import dataclass

from measure import Cost, Node
from plot import Chart, Line
from upstream import Upstream


@dataclass
class Figure:
    """One kind of cost."""

    name: str
    unit: str
    decimals: int
    of: Callable[[Cost], float]


FIGURES = [
    Figure("Memory", "MiB", 0, lambda cost: cost.typical.memory()),
    Figure("CPU at rest", "% of a core", 2, lambda cost: 100 * cost.rest.cores()),
    Figure("Disk writes at rest", "MB an hour", 1, lambda cost: cost.rest.megabytes_an_hour()),
    Figure("CPU to start the pods", "seconds", 1, lambda cost: cost.start_cpu_seconds),
]
# Printed, but not plotted.
ANONYMOUS = Figure("Anonymous memory", "MiB", 0, lambda cost: cost.typical.anonymous())


def print_latest(nodes: list[Node]) -> None:
    """Prints each node's cost at its present size."""
    baselines = [node for node in nodes if isinstance(node.stack, Upstream)]

    for node in nodes:
        cost = node.costs[-1]
        print_programs(node.name, cost)

        for figure in [*FIGURES, ANONYMOUS]:
            value = figure.of(cost)
            line = f"{figure.name}: {value:.{figure.decimals}f} {figure.unit}"
            for baseline in baselines:
                theirs = figure.of(baseline.costs[-1])
                if baseline is not node and theirs > 0:
                    line += f", {value / theirs:.3f}x {baseline.name}"
            print(f"RESULT {node.name}, {cost.pods} pods. {line}")

    print(f"\nload average over five minutes: {os.getloadavg()[1]:.1f}")


def print_programs(title: str, cost: Cost) -> None:
    """Prints each program's part, the largest first."""
    print(f"\n{title:<28} processes     MiB  anonymous    file  % of a core")
    for name, program in sorted(cost.typical.programs.items(), key=lambda item: -item[1].memory()):
        memory = f"{program.memory():7.1f} {program.anonymous:10.1f} {program.file:7.1f}"
        print(f"  {name:<26} {program.processes:9} {memory} {100 * cost.rest.cores(name):12.2f}")


def charts(nodes: list[Node]) -> list[Chart]:
    """A chart for each figure, with a line for each node."""
    sizes = [cost.pods for cost in nodes[0].costs]
    result = []
    for figure in FIGURES:
        lines = [Line(node.stack.title, node.host.is_tuned, [*map(figure.of, node.costs)]) for node in nodes]
        result.append(Chart(f"{figure.name}, {figure.unit}", figure.decimals, sizes, lines))
    return result
