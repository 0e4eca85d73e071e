"""Encodes untrusted text from messages for forms, links, JSON responses and the log."""

from __future__ import annotations

import hashlib
import json
from dataclasses import asdict, is_dataclass
from datetime import datetime
from typing import Any
from urllib.parse import urlencode

from reliamq.runtime.text import key_text

__all__ = ["as_json", "page_link", "short_hash"]

_HTML_ESCAPES = str.maketrans({"<": "\\u003c", ">": "\\u003e", "&": "\\u0026"})


def as_json(value: object) -> str:
    """Return one line of ASCII JSON, which cannot be mistaken for HTML or forge a log line."""
    return json.dumps(value, default=_to_serializable).translate(_HTML_ESCAPES)


def _to_serializable(value: Any) -> object:
    if isinstance(value, datetime):
        return value.isoformat()
    if isinstance(value, bytes):
        return key_text(value)
    if isinstance(value, frozenset):
        return sorted(value)
    if is_dataclass(value) and not isinstance(value, type):
        return asdict(value)
    raise TypeError(f"{type(value).__name__} is not JSON serializable")


def page_link(path: str, *base_params: dict[str, object], **overrides: object) -> str:
    """Return a relative URL with the non-empty parameters."""
    merged = {name: value for params in (*base_params, overrides) for name, value in params.items()}
    query = urlencode({name: value for name, value in merged.items() if value}, doseq=True, errors="backslashreplace")
    return f"{path}?{query}" if query else path


def short_hash(*names: str | None) -> str:
    """Return a short id for these texts. Forms submit the id instead, because browsers normalize newlines."""
    return hashlib.blake2b(ascii(names).encode(), digest_size=8).hexdigest()
