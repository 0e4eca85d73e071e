"""Renders responses as HTML. Markup and control characters are escaped in all text, unless a template opts out."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup, escape

from reliamq.runtime.text import abbreviate, format_count, format_duration, key_text, visible
from reliamq.ui.bodies import hex_dump, json_tree
from reliamq.ui.charts import build_chart
from reliamq.ui.formats import (
    exact_time,
    format_latency,
    format_number,
    format_rate,
    time_ago,
)
from reliamq.ui.system.diagram import build_diagram
from reliamq.ui.text import page_link
from reliamq.ui.timeline import TONES, timeline_of

__all__ = ["Problem", "render_html"]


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
        extensions=["jinja2.ext.do"],
        autoescape=True,
        finalize=_finalize,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )
    environment.globals |= {
        "link": page_link,
        "build_chart": build_chart,
        "build_diagram": build_diagram,
        "tones": TONES,
    }
    environment.filters |= {
        "lines": _multiline,
        "number": format_number,
        "counted": format_count,
        "abbreviate": abbreviate,
        "rate": format_rate,
        "duration": format_duration,
        "latency": format_latency,
        "ago": time_ago,
        "exact": exact_time,
        "key": key_text,
        "timeline": timeline_of,
        "tree": json_tree,
        "hex": hex_dump,
    }
    return environment


def _finalize(value: object) -> object:
    return visible(value) if isinstance(value, str) and not isinstance(value, Markup) else value


def _multiline(text: str) -> Markup:
    """Escape a text but keep its newlines and tabs, for a block that contains nothing else."""
    return escape(visible(text, keep="\n\t"))
