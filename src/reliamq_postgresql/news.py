"""Wakes readers when their logs have grown, with one statement for all of them.

A publisher notifies after its commit, because all transactions that notify wait for each other, in the whole server.
So a notification can get lost with its process, and readers also look from time to time.
"""

import asyncio
import logging
import time
from math import inf

from reliamq.parts.pause import wait_for_event
from reliamq.runtime.tasks import end_tasks
from reliamq.spi import BrokerUnavailable, ConfigurationError
from reliamq_postgresql import statements
from reliamq_postgresql.pool import Line, Pool

logger = logging.getLogger("reliamq.postgresql")
WAIT_SECONDS, LOOK_SECONDS, POOLED_LOOK_SECONDS = 5.0, 2.0, 0.1
"""The most that a reader waits, and how often it looks without a notification.  Through PgBouncer none arrives."""
BUSY_SECONDS, BUSY_LOOK_SECONDS = 0.03, 0.01
"""After a log has grown, readers go on looking for so long, and so often.  Meanwhile publishers need not notify."""


class News:
    """Sends and hears the notifications of one process."""

    def __init__(self, pool: Pool) -> None:
        self._pool, self._heard, self._untold = pool, asyncio.Event(), set[str]()
        self._ends: dict[str, dict[int, int]] = {}  # the last positions of the topics that are read
        self._waiting: dict[asyncio.Future[Exception | None], tuple[str, int, int]] = {}
        self._telling = self._watching = asyncio.create_task(asyncio.sleep(0))
        self._line: Line | None = None
        self._began, self._grown_at = dict[str, float](), -inf

    def tell(self, topic: str, began: float) -> None:
        """Make sure that readers hear of a commit.  began: when its statement was sent, in monotonic seconds."""
        before, self._began[topic] = self._began.get(topic, -inf), began
        if time.monotonic() - before < BUSY_SECONDS:  # readers are still looking, because of the commit before
            return
        self._untold.add(topic)
        if self._telling.done():
            self._telling = asyncio.create_task(self._tell_all())

    async def _tell_all(self) -> None:
        while self._untold:
            topics, self._untold = list(self._untold), set()
            try:
                await self._pool.run(statements.NOTIFY, topics)
            except (BrokerUnavailable, ConfigurationError) as error:
                logger.debug("readers are not notified, and find the messages by themselves: %s", error)

    async def end_beyond(self, topic: str, share: int, position: int) -> int | None:
        """Wait until a log ends beyond a position, and return its end; None if that takes some seconds."""
        if topic not in self._ends:
            if not self._ends:
                self._watching = asyncio.create_task(self._watch())
            self._ends[topic] = {}
            self._heard.set()
        if self._ends[topic].get(share, 0) <= position:
            grown: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()
            self._waiting[grown] = topic, share, position
            try:
                await asyncio.wait([grown], timeout=WAIT_SECONDS)
            finally:
                del self._waiting[grown]
            if not grown.done():
                return None
            if (error := grown.result()) is not None:
                raise error
        return self._ends[topic][share]

    async def _watch(self) -> None:
        while True:
            self._heard.clear()
            began, failure = time.monotonic(), None
            try:
                await self._look()
            except Exception as error:  # each reader raises it
                failure = error
            for grown, (topic, share, position) in self._waiting.items():
                if not grown.done() and (failure or self._ends[topic].get(share, 0) > position):
                    grown.set_result(failure)
            rest = LOOK_SECONDS if self._line is None or self._line.direct else POOLED_LOOK_SECONDS
            await wait_for_event(self._heard, BUSY_LOOK_SECONDS if began < self._grown_at + BUSY_SECONDS else rest)

    async def _look(self) -> None:
        if self._line is None or self._line.connection.is_closed():
            self._line = await self._pool.connect(self._hear)
        for topic, share, end in await self._pool.run(statements.ENDS, list(self._ends)):
            if self._ends[topic].get(share) != end:
                self._ends[topic][share], self._grown_at = end, time.monotonic()

    def _hear(self, _connection: object, _process: int, _channel: str, topic: object) -> None:
        if topic in self._ends:
            self._heard.set()

    async def aclose(self) -> None:
        await asyncio.wait([self._telling], timeout=1)  # so that the last messages do not wait for a look
        await end_tasks({self._telling, self._watching})
        if self._line is not None:
            self._pool.discard(self._line)
