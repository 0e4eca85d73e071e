"""Formats exceptions for logs and dead letters, without SQL parameters or the content of sensitive messages."""

from __future__ import annotations

import re
import textwrap
import traceback
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from types import TracebackType

from reliamq.runtime.text import visible
from reliamq.spi import EffectBusy
from reliamq.telemetry.user_frames import user_frames

__all__ = [
    "describe",
    "earlier_exceptions",
    "format_traceback",
    "format_user_traceback",
    "is_sensitive",
    "mark_safe",
    "storable",
    "text_of",
]

is_sensitive: ContextVar[bool] = ContextVar("reliamq.is_sensitive", default=False)
"""True while a topic with `sensitive=True` is consumed. The text of exceptions is omitted then."""

# Matching the text also covers exceptions that quote an error of SQLAlchemy
SQL_PARAMETERS = re.compile(r"\[parameters: .*")
CAUSE = "\nThe above exception was the direct cause of the following exception:\n\n"
CONTEXT = "\nDuring handling of the above exception, another exception occurred:\n\n"
MAX_GROUP_DEPTH = 10
SAFE_MARK = "_reliamq_quotes_no_body"


def mark_safe(error: Exception) -> None:
    """Declare that the text of an exception does not quote a body, so that it is kept on a sensitive topic."""
    setattr(error, SAFE_MARK, True)


def describe(error: BaseException) -> str:
    """Return the class and text of an exception, or only the class if the topic is sensitive."""
    kind = type(error).__qualname__
    text = text_of(error)
    return f"{kind}: {text}" if text else kind


def format_traceback(error: BaseException, frames: TracebackType | None, redact: Callable[[str], str] = str) -> str:
    """Format an exception with its causes, notes and sub-exceptions.

    Control characters in the text of each exception are escaped, so that the text cannot imitate a log line.

    Args:
        error: The exception.
        frames: Its traceback, or the part of it to show.
        redact: Applied to each stack, text and note. It runs before escaping, which could break its patterns.
    """
    return "".join(_format_chain(error, frames, _Formatting(redact), depth=0))


def format_user_traceback(error: BaseException, redact: Callable[[str], str]) -> str:
    """Like `format_traceback`, but start each stack at the user's code.

    If the error passed through the user's code, a cause that did not is shown without its stack, such as the driver's
    error behind that of SQLAlchemy. Otherwise, as after a failed commit, a stack without user code stays complete.
    """
    is_from_user_code = user_frames(error.__traceback__) is not None

    def trim(frames: TracebackType | None) -> TracebackType | None:
        return user_frames(frames) or (None if is_from_user_code else frames)

    return "".join(_format_chain(error, error.__traceback__, _Formatting(redact, trim), depth=0))


@dataclass(frozen=True, slots=True)
class _Formatting:
    """The options for one traceback, and the ids of the exceptions that it already shows."""

    redact: Callable[[str], str]
    trim: Callable[[TracebackType | None], TracebackType | None] = lambda frames: frames
    seen: set[int] = field(default_factory=set)


def _format_chain(
    error: BaseException, frames: TracebackType | None, formatting: _Formatting, *, depth: int
) -> Iterator[str]:
    formatting.seen.add(id(error))
    sections = ["".join(_format_exception(error, frames, formatting, depth=depth))]

    for earlier, is_cause in earlier_exceptions(error, formatting.seen):
        sections.append(CAUSE if is_cause else CONTEXT)
        sections.append("".join(_format_exception(earlier, earlier.__traceback__, formatting, depth=depth)))

    return reversed(sections)


def earlier_exceptions(error: BaseException, seen: set[int]) -> Iterator[tuple[BaseException, bool]]:
    """Yield the exceptions that a traceback shows before this one, newest first, each with whether it is a cause.

    Args:
        error: The exception.
        seen: The ids of the exceptions at which the chain ends. Those of the yielded ones are added.
    """
    while True:
        is_cause = error.__cause__ is not None
        earlier = error.__cause__ if is_cause or error.__suppress_context__ else error.__context__
        if earlier is None or id(earlier) in seen:
            return

        seen.add(id(earlier))
        yield earlier, is_cause
        error = earlier


def _format_exception(
    error: BaseException, frames: TracebackType | None, formatting: _Formatting, *, depth: int
) -> Iterator[str]:
    redact = formatting.redact
    frames = formatting.trim(frames)
    if frames is not None:
        yield "Traceback (most recent call last):\n"
        stack = redact("".join(traceback.format_tb(frames)).removesuffix("\n"))
        yield visible(stack, keep="\n\t") + "\n"

    module = type(error).__module__
    prefix = "" if module in ("builtins", "__main__") else f"{module}."
    yield f"{prefix}{visible(redact(describe(error)))}\n"

    notes = getattr(error, "__notes__", None)
    if isinstance(notes, list) and not is_sensitive.get():
        for note in notes:
            yield f"  {visible(redact(_sanitize(str(note))))}\n"

    if isinstance(error, BaseExceptionGroup) and depth < MAX_GROUP_DEPTH:
        for number, member in enumerate(error.exceptions, start=1):
            yield f"  +---------------- {number} ----------------\n"
            text = "".join(_format_chain(member, member.__traceback__, formatting, depth=depth + 1))
            yield textwrap.indent(text, "  | ")


def text_of(error: BaseException) -> str:
    """Return the text of an exception without SQL parameters, or nothing if the topic is sensitive."""
    # EffectBusy says why the database or the lease store is unavailable, and does not quote the message
    if is_sensitive.get() and not isinstance(error, EffectBusy) and SAFE_MARK not in vars(error):
        return ""

    try:
        return _sanitize(str(error))
    except Exception as failure:  # the exception class of a user may have a broken __str__
        return f"(str() failed with {type(failure).__qualname__})"


def _sanitize(text: str) -> str:
    return storable(SQL_PARAMETERS.sub("[parameters omitted]", text))


def storable(text: str) -> str:
    """Escape lone surrogates and NUL, which some brokers cannot store."""
    return text.encode("utf-8", "backslashreplace").decode().replace("\0", "\\x00")
