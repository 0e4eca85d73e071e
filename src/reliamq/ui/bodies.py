"""Lays out the body of a message for people: as a tree if it is JSON, and as bytes."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count

__all__ = ["Node", "hex_lines", "tree_of"]

MOST_NODES, DEEPEST, LONGEST_TEXT = 2000, 16, 10_000
MOST_BYTES, WIDTH = 4096, 16


@dataclass(frozen=True, slots=True)
class Node:
    """A value of JSON.  children: None unless it is an object or a list.  left_out: how many children are not shown."""

    name: str
    kind: str
    text: str
    children: list[Node] | None = None
    left_out: int = 0


class _Number(str):
    """Keeps the digits of a number as they were sent, because a float would round an amount."""

    __slots__ = ()


class _Pairs(list[tuple[str, object]]):
    """Keeps the fields of an object as they were sent, also a name that comes twice."""


def tree_of(body_base64: str) -> Node | None:
    """Return the tree of a body, or None if it is no JSON."""
    body = base64.b64decode(body_base64)
    try:
        value = json.loads(body, object_pairs_hook=_Pairs, parse_int=_Number, parse_float=_Number)
    except (ValueError, RecursionError):
        return None
    return _node("", value, DEEPEST, count())


def _node(name: str, value: object, depth: int, made: Iterator[int]) -> Node:
    if not isinstance(value, list):
        kind = "number" if isinstance(value, _Number) else "text" if isinstance(value, str) else "word"
        text = value if isinstance(value, str) else json.dumps(value)
        return Node(name, kind, text[:LONGEST_TEXT] + ("…" if len(text) > LONGEST_TEXT else ""))
    children: list[Node] = []
    for its_name, child in value if isinstance(value, _Pairs) else enumerate(value):
        if not depth or next(made) >= MOST_NODES:
            break
        children.append(_node(str(its_name), child, depth - 1, made))
    summary = f"{{{len(value)}}}" if isinstance(value, _Pairs) else f"[{len(value)}]"
    return Node(name, "many", summary, children, len(value) - len(children))


def hex_lines(body_base64: str) -> str:
    """Return the first 4 KiB of a body as lines of offset, hexadecimal digits and ASCII."""
    body = base64.b64decode(body_base64)
    rows = ((start, body[start : start + WIDTH]) for start in range(0, min(len(body), MOST_BYTES), WIDTH))
    lines = [f"{start:04x}  {row.hex(' '):<47}  {''.join(map(_letter, row))}" for start, row in rows]
    return "\n".join([*lines, *([f"… and {len(body) - MOST_BYTES} more bytes"] if len(body) > MOST_BYTES else [])])


def _letter(byte: int) -> str:
    return chr(byte) if 32 <= byte < 127 else "."
