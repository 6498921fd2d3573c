"""Prints the results, in the format of benches/README.md."""

from cap import Search
from measure import Node
from stack import Stack


def column(stack: Stack, is_tuned: bool) -> str:
    """A variant's title on the performance page."""
    return f"{stack.title}, tuned" if is_tuned else stack.title


def print_cost(node: Node) -> None:
    """Prints a node's cost at its present size, after each program's part."""
    cost = node.costs[-1]
    memory = cost.typical.memory
    size = f"{node.projects} stacks" if node.compose else f"{cost.pods} pods"

    print(f"\n{node.name:<28} processes  anonymous MiB  cached MiB  % of a core")
    for name, program in sorted(cost.typical.programs.items(), key=lambda item: -item[1].anonymous):
        percent = 100 * cost.rest.cores(name)
        cached = cost.typical.cached.get(name, 0)
        print(f"  {name:<26} {program.processes:9} {program.anonymous:14.1f} {cached:11.1f} {percent:12.2f}")
    print(f"RESULT {node.name}, {size}: {memory}")

    figures = {
        "memory | MiB": memory.total,
        "CPU at rest | % of a core": 100 * cost.rest.cores(),
        "disk writes at rest | MB an hour": cost.rest.megabytes_an_hour(),
        "anonymous memory | MiB": memory.anonymous,
    }
    if cost.pods:
        figures["CPU to start them | s"] = cost.start_cpu_seconds

    for name, value in figures.items():
        print(f"FIGURE {size}: {name} | {column(node.stack, node.host.is_tuned)} | {value:.2f}")


def print_cap(title: str, search: Search, cap: int) -> None:
    """Prints the result of a search."""
    without_cap = " ".join(f"{seconds:.1f}" for seconds in search.seconds_without_cap)
    print(f"FIGURE Smallest memory cap with {search.pods} pods | MiB | {title} | {cap}")
    print(f"FIGURE Rollout of {search.pods} pods at that cap | s | {title} | {search.seconds_by_cap[cap]:.1f}")
    print(f"FIGURE Rollout of {search.pods} pods without a cap | s | {title} | {without_cap}")
