"""Validates and copies the message bodies given with `reliamq prove --input`.

The processes read the copy, so the source can be a pipe, and later changes to it do not affect the run.
"""

from __future__ import annotations

import codecs
import sys
from collections.abc import Iterable, Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from reliamq.cli.proving.scenario import MAX_ACCOUNT_CHARACTERS, Order, account_of, load_body, order_topic
from reliamq.spi import ConfigurationError, DeliveryError, PublishError

__all__ = ["copy_bodies"]

STDIN = Path("-")
LARGE_SEQUENCE_NUMBER = 9_999_999
"""Used for validation, so that the message is at least as large as it will be in the run."""


def copy_bodies(source: Path, copy: Path, *, keys: int) -> int:
    """Validate message bodies and copy them.

    Args:
        source: A file with one JSON object per line, or `-` for standard input.
        copy: The file to write.
        keys: The number of accounts for bodies that specify none.

    Returns:
        The number of bodies.

    Raises:
        ConfigurationError: The source is unreadable or empty, or has an invalid line, whose number the error gives.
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
        raise ConfigurationError(f"--input {source}: contains no message bodies")
    return count


def _numbered(lines: Iterable[bytes]) -> Iterator[tuple[int, bytes]]:
    for number, line in enumerate(lines, start=1):
        text = line.removeprefix(codecs.BOM_UTF8) if number == 1 else line
        if text.strip():
            yield number, text


def _check(order: int, line: bytes, keys: int) -> None:
    """Raise `ValueError` if the order with this index and body could not be stored, published or decoded."""
    body = _parse_body(line)
    account = account_of(order, body, keys)
    if len(account) > MAX_ACCOUNT_CHARACTERS:
        raise ValueError(f"its key has {len(account)} characters, at most {MAX_ACCOUNT_CHARACTERS} can be stored")
    if "\0" in account:
        raise ValueError("its key contains a NUL character, which databases cannot store")

    topic = order_topic("prove")
    try:
        value = Order(order=order, account=account, amount=1, number=LARGE_SEQUENCE_NUMBER, body=body)
        topic.decode(topic.message(value))
    except (PublishError, DeliveryError, ValueError, RecursionError) as error:
        raise ValueError(f"cannot be sent as a message: {getattr(error, 'detail', error)}") from error


def _parse_body(line: bytes) -> dict[str, Any]:
    try:
        body = load_body(line)
    except UnicodeDecodeError as error:
        raise ValueError(f"not valid UTF-8: {error.reason} at byte {error.start + 1}") from error
    except (ValueError, RecursionError) as error:
        raise ValueError(f"not valid JSON: {error}") from error

    if not isinstance(body, dict):
        raise ValueError(f"must be a JSON object, not {type(body).__name__}")
    return body
