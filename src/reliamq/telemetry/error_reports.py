"""Reports a failure that needs a person, such as a dead letter: one ERROR record, and one event in Sentry.

Since version 3, `sentry_sdk.init()` no longer turns log records into events, so the exception is passed to the SDK
directly. If the SDK also sees the log record, it recognizes the same exception object and drops the duplicate.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Mapping
from contextvars import copy_context
from types import TracebackType

from reliamq.telemetry.errors import is_sensitive
from reliamq.telemetry.stripped_errors import strip_error

__all__ = ["ExcInfo", "as_raised", "exc_info_of", "report_error"]

ExcInfo = tuple[type[BaseException], BaseException, TracebackType | None]


def exc_info_of(error: BaseException, frames: TracebackType | None) -> ExcInfo:
    """Return an exception for `report_error`. On a sensitive topic, it is a copy without text and local variables."""
    if is_sensitive.get():
        error = strip_error(error, frames)
        frames = error.__traceback__
    return type(error), error, frames


def as_raised(error: Exception) -> ExcInfo:
    """Return a new exception with a traceback. Without one, error trackers group events by text, which contains ids."""
    try:
        raise error
    except Exception:
        return type(error), error, error.__traceback__


def report_error(
    logger: logging.Logger, text: str, *arguments: object, exc_info: ExcInfo, fields: Mapping[str, object]
) -> None:
    """Log an error in the next iteration of the event loop, and send it to Sentry if the SDK is initialized.

    Everything that is passed here is reported as it is, even on a sensitive topic.

    Args:
        logger: The logger.
        text: The format string of the record.
        *arguments: Its arguments.
        exc_info: The exception.
        fields: The attributes of the record, and the tags of the event. Empty values are left out.
    """
    present = {name: value for name, value in fields.items() if value not in (None, "")}
    context = copy_context()
    context.run(is_sensitive.set, False)  # otherwise the record would lose its exception

    # A callback has no callers whose local variables hold messages. Error trackers can be set to send the whole stack.
    asyncio.get_running_loop().call_soon(_emit, logger, text, arguments, exc_info, present, context=context)


def _emit(
    logger: logging.Logger, text: str, arguments: tuple[object, ...], exc_info: ExcInfo, fields: dict[str, object]
) -> None:
    try:
        _send_to_sentry(exc_info, fields)  # first, because the event of the log record would have no tags
    finally:
        logger.error(text, *arguments, exc_info=exc_info, extra=fields)


def _send_to_sentry(exc_info: ExcInfo, fields: Mapping[str, object]) -> None:
    sdk = sys.modules.get("sentry_sdk")  # reliamq never imports it
    if sdk is not None and hasattr(sdk, "is_initialized") and sdk.is_initialized():  # version 1 uses the log record
        sdk.capture_exception(exc_info, tags={name: str(value) for name, value in fields.items()})
