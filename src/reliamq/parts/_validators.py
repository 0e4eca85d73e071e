"""Conversions that several models of settings apply to a value before they validate it."""

from __future__ import annotations

import os

__all__ = ["accept_path", "strip_or_none"]


def accept_path(value: object) -> object:
    """Convert a path object to text."""
    return os.fspath(value) if isinstance(value, os.PathLike) else value


def strip_or_none(value: object) -> object:
    """Strip a text, and treat an empty one as unset. A secret that is mounted as a file ends with a line break."""
    return (value.strip() or None) if isinstance(value, str) else value
