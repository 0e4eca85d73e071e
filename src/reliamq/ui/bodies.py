"""Formats a message body for display: as a tree if it is JSON, and as a hex dump."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import count

__all__ = ["JsonNode", "hex_dump", "json_tree"]

MAX_NODES = 2000
MAX_DEPTH = 16
MAX_TEXT_LENGTH = 10_000
MAX_DUMP_BYTES = 4096
BYTES_PER_LINE = 16


@dataclass(frozen=True, slots=True)
class JsonNode:
    """A JSON value.

    Attributes:
        name: Its key or index in its parent.
        kind: Its CSS class.
        text: The value of a scalar, or the size of a container.
        children: None unless the value is an object or an array.
        omitted: The number of children that are not shown.
    """

    name: str
    kind: str
    text: str
    children: list[JsonNode] | None = None
    omitted: int = 0


class _Number(str):
    """A JSON number with its original digits, because a float would round an amount of money."""

    __slots__ = ()


class _Pairs(list[tuple[str, object]]):
    """A JSON object with its original members, including duplicate names."""


def json_tree(body_text: str, body_base64: str) -> JsonNode | None:
    """Return the tree of the decoded body, or else of the stored one, which may be UTF-16. None if neither is JSON."""
    for body in (body_text, base64.b64decode(body_base64)):
        with suppress(ValueError, RecursionError):
            value = json.loads(body, object_pairs_hook=_Pairs, parse_int=_Number, parse_float=_Number)
            return _build_node("", value, MAX_DEPTH, count())
    return None


def _build_node(name: str, value: object, depth_left: int, node_counter: Iterator[int]) -> JsonNode:
    if not isinstance(value, list):
        return _build_scalar(name, value)

    children: list[JsonNode] = []
    members = value if isinstance(value, _Pairs) else enumerate(value)
    for child_name, child in members:
        if not depth_left or next(node_counter) >= MAX_NODES:
            break
        children.append(_build_node(str(child_name), child, depth_left - 1, node_counter))

    summary = f"{{{len(value)}}}" if isinstance(value, _Pairs) else f"[{len(value)}]"
    return JsonNode(name, "many", summary, children, len(value) - len(children))


def _build_scalar(name: str, value: object) -> JsonNode:
    if not isinstance(value, str):  # true, false or null
        return JsonNode(name, "word", json.dumps(value))

    kind = "number" if isinstance(value, _Number) else "text"
    ellipsis = "…" if len(value) > MAX_TEXT_LENGTH else ""
    return JsonNode(name, kind, value[:MAX_TEXT_LENGTH] + ellipsis)


def hex_dump(body_base64: str) -> str:
    """Return the first 4 KiB of a body as lines with an offset, hexadecimal digits and ASCII."""
    body = base64.b64decode(body_base64)

    lines = []
    for offset in range(0, min(len(body), MAX_DUMP_BYTES), BYTES_PER_LINE):
        chunk = body[offset : offset + BYTES_PER_LINE]
        text = "".join(chr(byte) if 32 <= byte < 127 else "." for byte in chunk)
        lines.append(f"{offset:04x}  {chunk.hex(' '):<47}  {text}")

    if len(body) > MAX_DUMP_BYTES:
        lines.append(f"… and {len(body) - MAX_DUMP_BYTES} more bytes")
    return "\n".join(lines)
