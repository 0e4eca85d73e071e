"""Unwraps messages before they are decoded, and postpones them while that is not possible."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import anyio

from reliamq.consuming.postponed import Postponed
from reliamq.runtime.outage_log import OutageLog
from reliamq.spi import Delivery, EffectBusy
from reliamq.topics import Topic

__all__ = ["Unwrapper"]

logger = logging.getLogger("reliamq.consuming")
MAX_CONCURRENT_DOWNLOADS = 8
"""For one batch."""
UNAVAILABLE = "topic '%s', group '%s': messages such as %s cannot be read now; they wait, and no attempt counts: %s"


class Unwrapper:
    """Runs the asynchronous step of decoding for one consumer. See `reliamq.topics.codec`."""

    def __init__(self, topic: Topic[Any], group: str) -> None:
        self._topic = topic
        self._group = group
        self._outage_log = OutageLog(logger)

    async def unwrap(self, seen: Delivery) -> Delivery:
        """Return a delivery whose message is ready to be decoded.

        Raises:
            Postponed: A dependency of the codec is unavailable.
            Undecodable: The message is invalid.
        """
        try:
            message = await self._topic.codec.unwrap(seen.message)
        except EffectBusy as error:
            self._outage_log.warning(UNAVAILABLE, self._topic.name, self._group, seen.message.id, str(error))
            raise Postponed(error.retry_after.total_seconds(), str(error)) from error
        return seen if message is seen.message else replace(seen, message=message)

    async def unwrap_all(self, deliveries: Sequence[Delivery]) -> list[Delivery]:
        """Unwrap the deliveries of a batch. Raise the first error."""
        if not any(self._topic.codec.download_size(seen.message) for seen in deliveries):
            return [await self.unwrap(seen) for seen in deliveries]

        unwrapped = list(deliveries)
        remaining: Iterator[tuple[int, Delivery]] = enumerate(deliveries)

        async def download() -> None:
            for index, seen in remaining:
                unwrapped[index] = await self.unwrap(seen)

        try:
            async with anyio.create_task_group() as tasks:
                for _ in deliveries[:MAX_CONCURRENT_DOWNLOADS]:
                    tasks.start_soon(download)
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        return unwrapped
