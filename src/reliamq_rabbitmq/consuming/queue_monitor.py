"""Checks in one write that the queues of all partitions on a connection still exist.

The broker does not always send `basic.cancel` for a deleted queue. It first tries to resubscribe the consumer (in its
module `rabbit_channel`), which may succeed while the queue is being deleted.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from aiormq.exceptions import ChannelNotFoundEntity
from pamqp.commands import Queue

from reliamq.runtime.outage_log import OutageLog
from reliamq_rabbitmq.catalog.topology import NO_QUEUE
from reliamq_rabbitmq.wire.channel import Channel, open_channel
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.connection import CLIENT_ERRORS, await_reply, describe_error

__all__ = ["QueueMonitor"]

logger = logging.getLogger("reliamq.rabbitmq")
CHECK_SECONDS = 10.0
OnCheck = Callable[[ChannelNotFoundEntity | None], None]
"""Is called with the broker's error if a queue was deleted."""


class QueueMonitor:
    """Looks up the watched queues at intervals.

    It keeps its channel, because the broker closes the whole connection if a new one exceeds the user's limit. Its
    requests have no timeout, and end with the connection.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._channel: Channel | None = None
        self._watched: dict[OnCheck, Sequence[str]] = {}
        self._outage_log = OutageLog(logger)

    @property
    def is_watching(self) -> bool:
        """Whether any consumer on the connection owns a partition."""
        return bool(self._watched)

    @contextmanager
    def watching(self, queues: Sequence[str], on_check: OnCheck) -> Iterator[None]:
        """Call `on_check` after each check during the block."""
        self._watched[on_check] = queues
        try:
            yield
        finally:
            del self._watched[on_check]

    async def run(self) -> None:
        """Check until cancelled. The first check only opens the channel."""
        while True:
            try:
                await self._check(dict(self._watched))
            except CLIENT_ERRORS as error:
                if self._connection.is_opened:  # otherwise the consumers report the outage
                    self._outage_log.warning("cannot check whether the queues exist: %s", describe_error(error))
            await asyncio.sleep(CHECK_SECONDS)

    async def _check(self, unchecked: dict[OnCheck, Sequence[str]]) -> None:
        while True:
            try:
                await self._look_up([queue for queues in unchecked.values() for queue in queues])
                break
            except ChannelNotFoundEntity as error:  # the broker has skipped the lookups after this one
                named = [key for key, queues in unchecked.items() if any(f"'{name}'" in str(error) for name in queues)]
                if not named:
                    raise

                for on_check in named:
                    del unchecked[on_check]
                    on_check(error if NO_QUEUE in str(error) else None)  # the probe reports an unresponsive queue

        for on_check in unchecked:
            on_check(None)

    async def _look_up(self, queues: Sequence[str]) -> None:
        if self._channel is None or self._channel.is_closed:
            self._channel = await await_reply(open_channel(self._connection), None)
        if queues:
            lookups = [Queue.Declare(queue=name, passive=True) for name in queues]
            await await_reply(self._channel.pipeline(lookups, None), None)
