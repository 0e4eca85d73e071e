"""Keeps what comes from messages as text: in forms, in JSON and in the log."""

from __future__ import annotations

import hashlib
import json
from dataclasses import asdict, is_dataclass
from datetime import datetime
from typing import Any

__all__ = ["as_json", "key_text", "reference"]

_NO_MARKUP = str.maketrans({"<": "\\u003c", ">": "\\u003e", "&": "\\u0026"})


def as_json(value: object) -> str:
    """Return JSON in one line of ASCII, which no reader can take for HTML or for a second line of a log."""
    return json.dumps(value, default=_plain).translate(_NO_MARKUP)


def _plain(value: Any) -> object:
    if isinstance(value, datetime):
        return value.isoformat()
    if isinstance(value, frozenset):
        return sorted(value)
    if is_dataclass(value) and not isinstance(value, type):
        return asdict(value)
    raise TypeError(f"{type(value).__name__} has no form in JSON")


def key_text(key: bytes | None) -> str | None:
    return None if key is None else key.decode(errors="backslashreplace")


def reference(*names: str | None) -> str:
    """Return a short name for these texts.  Forms carry it in their place, because browsers change newlines."""
    return hashlib.blake2b(ascii(names).encode(), digest_size=8).hexdigest()
