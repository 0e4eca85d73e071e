"""Turns answers into HTML.  Every text is escaped and made visible, unless a template says otherwise."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import cache
from urllib.parse import urlencode

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup, escape

from reliamq.runtime.text import visible
from reliamq.ui.bodies import hex_lines, tree_of

__all__ = ["Problem", "html_of"]

UNITS = ((86_400, "d"), (3600, "h"), (60, "min"))
WIDTH, HEIGHT = 300, 48


@dataclass(frozen=True, slots=True)
class Problem:
    """Why a request has no other answer."""

    status: int
    error: str


def html_of(answer: object, **more: object) -> str:
    """Return the page of an answer, from the template that is named as its class.  more: for the template."""
    return _environment().get_template(f"{type(answer).__name__}.html").render(it=answer, **more)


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
    environment.filters |= {"lines": _lines, "number": _number, "length_of_time": _length_of_time, "ago": _ago}
    environment.filters |= {"curve": _curve, "tree": tree_of, "hex": hex_lines}
    return environment


def _finalize(value: object) -> object:
    return visible(value) if isinstance(value, str) and not isinstance(value, Markup) else value


def _lines(text: str) -> Markup:
    """Keep the lines of a text, for a block in which it stands alone."""
    return escape(visible(text, keep="\n\t"))


def _link(path: str, *given: dict[str, object], **more: object) -> str:
    """Return a relative address with the parameters that are not empty."""
    values = {name: value for part in (*given, more) for name, value in part.items()}
    query = urlencode({name: value for name, value in values.items() if value}, doseq=True, errors="backslashreplace")
    return f"{path}?{query}" if query else path


def _number(number: int | None) -> str:
    return "?" if number is None else f"{number:,}"


def _length_of_time(seconds: float) -> str:
    size, unit = next(((size, unit) for size, unit in UNITS if seconds >= 2 * size), (1, "s"))
    return f"{seconds // size:.0f} {unit}"


def _ago(moment: datetime) -> Markup:
    seconds = (datetime.now(UTC) - moment).total_seconds()
    words = f"in {_length_of_time(-seconds)}" if seconds < -1 else f"{_length_of_time(max(0, seconds))} ago"
    exact = f"{moment.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"
    return Markup('<time datetime="{}" title="{}">{}</time>').format(moment.isoformat(), exact, words)


def _curve(values: Sequence[int | None]) -> str:
    """Return an SVG path for values, in a box of 300 by 48.  An unknown value leaves a gap."""
    values = [*values, *values] if len(values) == 1 else values
    top, steps, pen = max([1, *(one for one in values if one is not None)]), [], "M"
    for index, value in enumerate(values):
        if value is not None:
            steps.append(f"{pen}{WIDTH * index / (len(values) - 1):.1f} {HEIGHT - 2 - (HEIGHT - 4) * value / top:.1f}")
        pen = "M" if value is None else "L"
    return "".join(steps)
