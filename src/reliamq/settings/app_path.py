"""The form `MODULE:APP`, in which the setting `app` and the command line name an application."""

from __future__ import annotations

__all__ = ["is_app_path"]


def is_app_path(text: str) -> bool:
    """Return whether `text` is a module and an attribute with a colon between them. Both may contain dots."""
    module, _, attribute = text.partition(":")
    return all(part.isidentifier() for part in f"{module}.{attribute}".split("."))
