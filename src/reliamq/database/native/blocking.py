"""Runs code that is shared between async and synchronous drivers without an event loop."""

from __future__ import annotations

import time
from collections.abc import Coroutine
from typing import Any, cast

__all__ = ["run_blocking", "sleep_blocking"]


def run_blocking[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never suspends, and return its result."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return cast("T", stop.value)

    coroutine.close()
    raise RuntimeError("a synchronous database driver tried to wait for the event loop")


async def sleep_blocking(seconds: float) -> None:
    """Sleep in a coroutine that `run_blocking` runs."""
    time.sleep(seconds)  # noqa: ASYNC251  # there is no event loop
