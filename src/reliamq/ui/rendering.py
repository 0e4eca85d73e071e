"""Renders responses as HTML. Markup and control characters are escaped in all text, unless a template opts out."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache
from urllib.parse import urlencode

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup, escape

from reliamq.runtime.text import visible
from reliamq.ui.bodies import hex_dump, json_tree

__all__ = ["Problem", "render_html"]

TIME_UNITS = ((86_400, "d"), (3600, "h"), (60, "min"))
CHART_WIDTH = 300
CHART_HEIGHT = 48


@dataclass(frozen=True, slots=True)
class Problem:
    """An error response."""

    status: int
    error: str


def render_html(view: object, **context: object) -> str:
    """Render a response object with the template that is named after its class."""
    return _environment().get_template(f"{type(view).__name__}.html").render(view=view, **context)


@cache
def _environment() -> Environment:
    environment = Environment(
        loader=PackageLoader("reliamq.ui"),
        autoescape=True,
        finalize=_finalize,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )
    environment.globals["link"] = _link
    environment.filters |= {
        "lines": _multiline,
        "number": _format_number,
        "duration": _format_duration,
        "ago": _relative_time,
        "sparkline": _sparkline,
        "tree": json_tree,
        "hex": hex_dump,
    }
    return environment


def _finalize(value: object) -> object:
    return visible(value) if isinstance(value, str) and not isinstance(value, Markup) else value


def _multiline(text: str) -> Markup:
    """Escape a text but keep its newlines and tabs, for a block that contains nothing else."""
    return escape(visible(text, keep="\n\t"))


def _link(path: str, *base_params: dict[str, object], **overrides: object) -> str:
    """Return a relative URL with the non-empty parameters."""
    merged = {name: value for params in (*base_params, overrides) for name, value in params.items()}
    query = urlencode({name: value for name, value in merged.items() if value}, doseq=True, errors="backslashreplace")
    return f"{path}?{query}" if query else path


def _format_number(number: int | None) -> str:
    return "?" if number is None else f"{number:,}"


def _format_duration(seconds: float) -> str:
    """Use the largest unit that fits at least twice."""
    for length, unit in TIME_UNITS:
        if seconds >= 2 * length:
            return f"{seconds // length:.0f} {unit}"
    return f"{int(seconds)} s"


def _relative_time(timestamp: datetime) -> Markup:
    seconds = (datetime.now(UTC) - timestamp).total_seconds()
    relative = f"in {_format_duration(-seconds)}" if seconds < -1 else f"{_format_duration(max(0, seconds))} ago"
    exact = f"{timestamp.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"
    return Markup('<time datetime="{}" title="{}">{}</time>').format(timestamp.isoformat(), exact, relative)


def _sparkline(values: Sequence[int | None]) -> str:
    """Return the SVG path of a line chart. An unknown value leaves a gap."""
    if len(values) == 1:
        values = [*values, *values]
    maximum = max([1, *(value for value in values if value is not None)])

    segments = []
    command = "M"
    for index, value in enumerate(values):
        if value is None:
            command = "M"
            continue

        x = CHART_WIDTH * index / (len(values) - 1)
        y = CHART_HEIGHT - 2 - (CHART_HEIGHT - 4) * value / maximum
        segments.append(f"{command}{x:.1f} {y:.1f}")
        command = "L"
    return "".join(segments)
