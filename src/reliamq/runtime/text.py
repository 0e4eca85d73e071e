"""Makes untrusted text safe to show on a web page, on a terminal or in a log."""

from __future__ import annotations

__all__ = ["visible"]


def visible(text: str, keep: str = "") -> str:
    """Escape non-printable characters, such as a newline or a right-to-left mark, except those in `keep`."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() or char in keep else ascii(char)[1:-1] for char in text)
