"""Checks and copies the user's own message bodies, which `reliamq prove --input` names.

The processes read the copy, so the source may be a pipe, and nobody can change the file while they read it.
"""

from __future__ import annotations

import codecs
import sys
from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from reliamq.proving.scenario import MAX_ACCOUNT_CHARACTERS, Order, account_of, load_body, order_topic
from reliamq.spi import ConfigurationError, DeliveryError, PublishError

__all__ = ["copy_bodies"]

STDIN = Path("-")
A_LARGE_NUMBER = 9_999_999
"""An order with this number has the largest message."""


def copy_bodies(source: Path, copy: Path, *, keys: int) -> int:
    """Check the message bodies in `source`, one a line, copy them to `copy`, and return how many there are.

    keys: the number of accounts for bodies that name none.
    Raises ConfigurationError if the source cannot be read or is empty, and for its first wrong line, which it names.
    """
    count = 0
    try:
        with nullcontext(sys.stdin.buffer) if source == STDIN else source.open("rb") as lines, copy.open("wb") as out:
            for number, line in _numbered(lines):
                try:
                    _check(count, line, keys)
                except ValueError as error:
                    raise ConfigurationError(f"--input {source}, line {number}: {error}") from error
                out.write(line.rstrip(b"\r\n") + b"\n")
                count += 1
    except OSError as error:
        raise ConfigurationError(f"--input {source}: cannot be read: {error.strerror or error}") from error
    if not count:
        raise ConfigurationError(f"--input {source}: holds no line")
    return count


def _numbered(lines: Iterable[bytes]) -> Iterator[tuple[int, bytes]]:
    for number, line in enumerate(lines, start=1):
        text = line.removeprefix(codecs.BOM_UTF8) if number == 1 else line
        if text.strip():
            yield number, text


def _check(order: int, line: bytes, keys: int) -> None:
    """Raise ValueError if an order with the body in `line` could not be stored, or sent, or decoded by a worker.

    order: its place in the proof, from 0.  keys: how many accounts there are for bodies that name none.
    """
    body = _body(line)
    account = account_of(order, body, keys)
    if len(account) > MAX_ACCOUNT_CHARACTERS:
        raise ValueError(f"its key has {len(account)} characters, at most {MAX_ACCOUNT_CHARACTERS} can be stored")
    if "\0" in account:
        raise ValueError("its key holds a NUL character, which a database does not store")
    topic = order_topic("prove")
    try:
        topic.decode(topic.message(Order(order=order, account=account, amount=1, number=A_LARGE_NUMBER, body=body)))
    except (PublishError, DeliveryError, ValueError, RecursionError) as error:
        raise ValueError(f"can never be placed: {getattr(error, 'detail', error)}") from error


def _body(line: bytes) -> dict[str, Any]:
    try:
        body = load_body(line)
    except UnicodeDecodeError as error:
        raise ValueError(f"not valid UTF-8: {error.reason} at byte {error.start + 1}") from error
    except (ValueError, RecursionError) as error:
        raise ValueError(f"not valid JSON: {error}") from error
    if not isinstance(body, dict):
        raise ValueError(f"must be a JSON object, not {type(body).__name__}")
    return body
