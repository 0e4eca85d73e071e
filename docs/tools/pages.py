"""Fills the generated parts of the reference pages and of the troubleshooting page.

A part starts with the line `<!-- generated: KIND ARGUMENT -->` and ends with `<!-- end -->`. The result is committed,
so that the pages can be read without building the site, and a test checks that it is current.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from pathlib import Path

from docs.tools import audit_rules, commands, metrics, options, settings, waits
from docs.tools.markup import PROMISE

REFERENCE = Path(__file__).parent.parent / "reference"
TROUBLESHOOTING = REFERENCE.parent / "operations" / "troubleshooting.md"
PART = re.compile(r"^(<!-- generated: (\w+) ?(\S*) -->)$.*?^(<!-- end -->)$", re.MULTILINE | re.DOTALL)
RENDERERS: Mapping[str, Callable[[str], str]] = {
    "audit": audit_rules.render,
    "commands": commands.render,
    "metrics": metrics.render,
    "options": options.render,
    "settings": settings.render,
    "waits": waits.render,
}


def current_pages() -> dict[Path, str]:
    """Return the up-to-date text of each page that has generated parts."""
    texts = {path: path.read_text("utf-8") for path in [*sorted(REFERENCE.glob("*.md")), TROUBLESHOOTING]}
    return {path: PART.sub(_fill, text) for path, text in texts.items() if PART.search(text)}


def _fill(part: re.Match[str]) -> str:
    start, kind, argument, end = part.groups()
    text = PROMISE.sub(lambda number: f"[{number[0]}](promises.md#{number[0].lower()})", RENDERERS[kind](argument))
    return f"{start}\n\n{text}\n\n{end}"
