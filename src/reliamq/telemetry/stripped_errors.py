"""Copies an exception without its data, so that an error tracker cannot read a message from it.

Error trackers send the text of an exception, and the local variables of every frame in its traceback. A copy has only
the names of the classes and the source locations.
"""

from __future__ import annotations

import traceback
from collections.abc import Iterator
from functools import lru_cache
from itertools import islice
from types import FrameType, FunctionType, TracebackType

from reliamq.telemetry.errors import MAX_GROUP_DEPTH, earlier_exceptions, text_of

__all__ = ["strip_error"]

MAX_CHAIN_LENGTH = 50
NO_INSTRUCTION = -1  # a traceback with this offset shows its line without column markers


def strip_error(error: BaseException, frames: TracebackType | None, *, keep_text: bool = False) -> Exception:
    """Return a copy of an exception, its causes and its sub-exceptions, without attributes, notes or local variables.

    Args:
        error: The exception.
        frames: Its traceback, or the part of it to copy.
        keep_text: Whether the copy has the text of the exception.
    """
    return _copy_chain(error, frames, keep_text=keep_text, depth=0)


def _copy_chain(error: BaseException, frames: TracebackType | None, *, keep_text: bool, depth: int) -> Exception:
    first = _copy_one(error, frames, keep_text=keep_text, depth=depth)
    copy = first
    for earlier, is_cause in islice(earlier_exceptions(error, {id(error)}), MAX_CHAIN_LENGTH - 1):
        earlier_copy = _copy_one(earlier, earlier.__traceback__, keep_text=keep_text, depth=depth)
        if is_cause:
            copy.__cause__ = earlier_copy
        else:
            copy.__context__ = earlier_copy

        copy = earlier_copy

    return first


def _copy_one(error: BaseException, frames: TracebackType | None, *, keep_text: bool, depth: int) -> Exception:
    text = text_of(error) if keep_text else ""
    kind = type(error)

    if isinstance(error, BaseExceptionGroup) and depth < MAX_GROUP_DEPTH:
        members = [
            _copy_chain(member, member.__traceback__, keep_text=keep_text, depth=depth + 1)
            for member in error.exceptions
        ]
        copy = _class_named(kind.__module__, kind.__qualname__, ExceptionGroup)(text, members)
    else:
        copy = _class_named(kind.__module__, kind.__qualname__, Exception)(text)

    return copy.with_traceback(_copy_traceback(frames))


@lru_cache(maxsize=256)
def _class_named(module: str, qualname: str, base: type[Exception]) -> type[Exception]:
    """Return a class with the name of another. The original may need constructor arguments, or compute its text."""
    return type(qualname.rpartition(".")[2], (base,), {"__module__": module, "__qualname__": qualname})


def _copy_traceback(frames: TracebackType | None) -> TracebackType | None:
    copy = None
    for frame, line in reversed(list(traceback.walk_tb(frames))):
        copy = TracebackType(copy, _empty_frame_like(frame), NO_INSTRUCTION, line or 0)
    return copy


def _empty_frame_like(frame: FrameType) -> FrameType:
    """Return a frame with the same module, file and function name, and no variables."""
    original = frame.f_code
    code = _template.__code__.replace(
        co_filename=original.co_filename, co_name=original.co_name, co_qualname=original.co_qualname
    )

    # Python has no constructor for frames, but a generator that has not started owns one
    generator = FunctionType(code, {"__name__": frame.f_globals.get("__name__")})()
    empty: FrameType = generator.gi_frame
    return empty


def _template() -> Iterator[None]:
    yield
