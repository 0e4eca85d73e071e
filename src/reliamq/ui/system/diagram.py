"""Computes the shapes of the flow diagram. A small system shows each group, and a large one only its services."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from reliamq.monitoring.assessment import Level, rank, worst
from reliamq.ui.system.layout import Arrangement, Cell, arrange
from reliamq.ui.system.results import GroupFlow, ServiceView, SystemView

__all__ = ["Diagram", "build_diagram"]

WIDTH = 1140
MARGIN = 4
ARC = 36
"""How far an arrow within one column bulges out."""
HEADER_HEIGHT = 50
ROW_HEIGHT = 46
MAX_DETAILED_GROUPS = 20
MAX_DETAILED_SERVICES = 10
DETAILED_COLUMNS = 3
DETAILED_BOX_WIDTH = 300
COMPACT_COLUMNS = 6
COMPACT_BOX_WIDTH = 140


@dataclass(frozen=True, slots=True)
class Arrow:
    """The way of some topics to a service or a group, as an SVG path."""

    path: str
    level: Level
    target: str
    topics: list[str]


@dataclass(frozen=True, slots=True)
class Box:
    """A service, with the offset of each row from its top, and the arrows that leave it."""

    service: ServiceView
    x: float
    y: float
    height: int
    rows: list[tuple[int, GroupFlow]]
    arrows: list[Arrow]


@dataclass(frozen=True, slots=True)
class Diagram:
    width: int
    height: float
    box_width: int
    is_detailed: bool
    boxes: list[Box]


def build_diagram(view: SystemView) -> Diagram:
    """Return the diagram. Its shapes do not move when only figures change."""
    flows = sorted((flow for flow in view.groups if flow.service), key=lambda flow: (flow.topic, flow.group))
    is_detailed = len(flows) <= MAX_DETAILED_GROUPS and len(view.services) <= MAX_DETAILED_SERVICES
    box_width = DETAILED_BOX_WIDTH if is_detailed else COMPACT_BOX_WIDTH

    rows: dict[str, list[tuple[int, GroupFlow]]] = {service.name: [] for service in view.services}
    edges = defaultdict[tuple[str, str], list[GroupFlow]](list)
    for flow in flows:
        target = str(flow.service)
        if is_detailed:
            rows[target].append((HEADER_HEIGHT + ROW_HEIGHT * len(rows[target]), flow))
        for source in set(flow.publishers) - {target}:
            edges[source, target].append(flow)

    heights = {name: HEADER_HEIGHT + ROW_HEIGHT * len(its_rows) for name, its_rows in rows.items()}
    weights = {edge: len(its_flows) for edge, its_flows in edges.items()}
    grid = _Grid(arrange(heights, weights, DETAILED_COLUMNS if is_detailed else COMPACT_COLUMNS), box_width)

    boxes = {
        service.name: Box(service, *grid.corner(service.name), heights[service.name], rows[service.name], [])
        for service in view.services
    }
    for (source, target), its_flows in edges.items():
        for offset, ending in _arrow_ends(rows[target], its_flows).items():
            level = worst([flow.level for flow in ending if not flow.is_idle] or ["unknown"])
            topics = [flow.topic for flow in ending]
            boxes[source].arrows.append(Arrow(grid.path(source, target, offset), level, target, topics))

    # Later shapes are drawn on top
    for box in boxes.values():
        box.arrows.sort(key=lambda arrow: -rank(arrow.level))
    ordered = sorted(boxes.values(), key=lambda box: -rank(worst(arrow.level for arrow in box.arrows)))
    return Diagram(WIDTH, grid.layout.height, box_width, is_detailed, ordered)


def _arrow_ends(rows: Sequence[tuple[int, GroupFlow]], flows: list[GroupFlow]) -> Mapping[float, list[GroupFlow]]:
    if not rows:
        return {HEADER_HEIGHT / 2: flows}
    return {offset + ROW_HEIGHT / 2: [flow] for offset, flow in rows if flow in flows}


class _Grid:
    """Converts a layout to coordinates."""

    def __init__(self, layout: Arrangement, box_width: int) -> None:
        self.layout = layout
        self._box_width = box_width
        self._step = min(2.0 * box_width, (WIDTH - MARGIN - ARC - box_width) / max(1, *layout.columns.values()))

    def corner(self, name: str) -> tuple[float, float]:
        cell = (name, self.layout.columns[name])
        return round(self._side(cell, is_right=False)), round(self.layout.tops[cell])

    def path(self, source: str, target: str, offset: float) -> str:
        start, *waypoints, end = self.layout.routes[source, target]
        is_forward = end[1] > start[1]
        shift = 0 if is_forward else 12  # keeps a reply apart from its request
        x = self._side(start, is_right=end[1] >= start[1])
        y = self.layout.tops[start] + HEADER_HEIGHT / 2 + (shift if end[1] < start[1] else 0)
        parts = [f"M{x:.0f} {y:.0f}"]

        for cell in waypoints:
            parts.append(_curve(x, y, self._side(cell, is_right=not is_forward), self.layout.tops[cell]))
            x = self._side(cell, is_right=is_forward)
            y = self.layout.tops[cell]
            parts.append(f"H{x:.0f}")

        parts.append(_curve(x, y, self._side(end, is_right=not is_forward), self.layout.tops[end] + offset + shift))
        return "".join(parts)

    def _side(self, cell: Cell, *, is_right: bool) -> float:
        return MARGIN + cell[1] * self._step + (self._box_width if is_right else 0)


def _curve(from_x: float, from_y: float, to_x: float, to_y: float) -> str:
    bend = from_x + ARC if from_x == to_x else (from_x + to_x) / 2
    return f"C{bend:.0f} {from_y:.0f} {bend:.0f} {to_y:.0f} {to_x:.0f} {to_y:.0f}"
