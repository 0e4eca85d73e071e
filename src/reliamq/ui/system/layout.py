"""Arranges a directed graph in columns, so that most edges point right and none passes behind a node.

This is a layered (Sugiyama) layout. An edge gets a waypoint in each column that it crosses, and shares it with the
other edges of its source or its target.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from itertools import pairwise
from statistics import fmean

__all__ = ["Arrangement", "Cell", "arrange"]

GAP = 20
SWEEPS = 4

Edge = tuple[str, str]
Cell = tuple[str, int]
"""A node and a column. In another column than the node's own, it is a waypoint."""


@dataclass(frozen=True, slots=True)
class Arrangement:
    """The column of each node, the top of each cell, and the cells along each edge, including both ends."""

    columns: Mapping[str, int]
    tops: Mapping[Cell, float]
    routes: Mapping[Edge, list[Cell]]
    height: float


def arrange(heights: Mapping[str, int], weights: Mapping[Edge, int], max_columns: int) -> Arrangement:
    """Lay out nodes with these heights. In a cycle, the edges with the least weight tend to point left."""
    columns = _assign_columns(sorted(heights), weights, max_columns)
    routes = _route(sorted(weights), columns)
    sizes = {cell: 0 for route in routes.values() for cell in route}
    sizes |= {(node, column): heights[node] for node, column in columns.items()}

    neighbors = defaultdict[Cell, set[Cell]](set)
    for route in routes.values():
        for first, second in pairwise(route):
            neighbors[first].add(second)
            neighbors[second].add(first)

    stacks = [sorted(cell for cell in sizes if cell[1] == column) for column in range(max(columns.values()) + 1)]
    height = max(sum(sizes[cell] + GAP for cell in stack) for stack in stacks)
    middles: dict[Cell, float] = {}
    for stack in stacks:
        middles |= _spread(stack, sizes, height)

    for stack in [*stacks, *reversed(stacks)] * SWEEPS:  # moving each cell toward its neighbors removes most crossings
        stack.sort(key=lambda cell: fmean(middles[other] for other in neighbors[cell] or [cell]))
        middles |= _spread(stack, sizes, height)

    return Arrangement(columns, {cell: middle - sizes[cell] / 2 for cell, middle in middles.items()}, routes, height)


def _assign_columns(nodes: Collection[str], weights: Mapping[Edge, int], max_columns: int) -> dict[str, int]:
    depths: dict[str, int] = {}
    while len(depths) < len(nodes):
        node = _most_upstream([node for node in nodes if node not in depths], weights)
        depths[node] = max((depth + 1 for other, depth in depths.items() if (other, node) in weights), default=0)

    while (last := max(depths.values())) >= max_columns:  # merge the two columns with the fewest edges between them
        ends = Counter((depths[source], depths[target]) for source, target in weights)
        between = [ends[left, left + 1] + ends[left + 1, left] for left in range(last)]
        merged = min(range(last), key=between.__getitem__)
        depths = {node: depth - 1 if depth > merged else depth for node, depth in depths.items()}
    return depths


def _most_upstream(nodes: Collection[str], weights: Mapping[Edge, int]) -> str:
    remaining = set(nodes)
    received = Counter[str]()
    sent = Counter[str]()
    for (source, target), weight in weights.items():
        if source in remaining and target in remaining:
            sent[source] += weight
            received[target] += weight
    return min(nodes, key=lambda node: (received[node] > 0, not sent[node], received[node] - sent[node]))


def _route(edges: Collection[Edge], columns: Mapping[str, int]) -> dict[Edge, list[Cell]]:
    fan_out = Counter(source for source, _ in edges)
    fan_in = Counter(target for _, target in edges)

    routes = {}
    for source, target in edges:
        step = 1 if columns[target] >= columns[source] else -1
        bundle = target if fan_in[target] > fan_out[source] else source
        waypoints = [(bundle, column) for column in range(columns[source] + step, columns[target], step)]
        routes[source, target] = [(source, columns[source]), *waypoints, (target, columns[target])]
    return routes


def _spread(stack: Collection[Cell], sizes: Mapping[Cell, int], height: float) -> dict[Cell, float]:
    """Return the middle of each cell in a column."""
    gap = (height - sum(sizes[cell] for cell in stack)) / len(stack)
    middles = {}
    top = gap / 2
    for cell in stack:
        middles[cell] = top + sizes[cell] / 2
        top += sizes[cell] + gap
    return middles
