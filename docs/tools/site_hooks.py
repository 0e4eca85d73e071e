"""A MkDocs hook that links the promise numbers in the docstrings of the API reference."""

from __future__ import annotations

import re
from typing import Any

from mkdocs.structure.pages import Page
from mkdocs.utils import get_relative_url

PROMISE_OR_MARKUP = re.compile(r"<(a|code)\b.*?</\1>|<[^>]*>|\b(?P<number>[PSCOIG]\d{1,2})\b", re.DOTALL)


def on_page_content(html: str, page: Page, **_: Any) -> str:
    """Return the HTML of a page with its links."""
    if not page.url.startswith("reference/api/"):
        return html

    promises = get_relative_url("reference/promises/", page.url)

    def link(match: re.Match[str]) -> str:
        number = match["number"]
        return f'<a href="{promises}#{number.lower()}">{number}</a>' if number else match[0]

    return PROMISE_OR_MARKUP.sub(link, html)
