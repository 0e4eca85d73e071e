"""Makes a text from outside safe to show on a page, on a terminal or in a log."""

from __future__ import annotations

__all__ = ["visible"]


def visible(text: str, keep: str = "") -> str:
    """Spell out the characters that cannot be seen, such as a newline or a right-to-left mark, except those to keep."""
    if text.isprintable():
        return text
    return "".join(one if one.isprintable() or one in keep else ascii(one)[1:-1] for one in text)
