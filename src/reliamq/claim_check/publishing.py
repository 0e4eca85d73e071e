"""Uploads the large body of a message that is published directly, before the message is queued for the broker.

The broker has not seen the message until its upload has finished, so a failure is a certain rejection (P2). Messages
that wait for the store take none of the publisher's capacity, and hold up only later messages with their key (P5).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Hashable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from weakref import WeakValueDictionary

import anyio

from reliamq.brokers import TopicPublisher
from reliamq.claim_check.transform import ClaimCheckTransform, Transforms
from reliamq.publishing.publisher import publish_in_loop
from reliamq.runtime.backoff import RetryDelay
from reliamq.spi import Confirmation, Message, Rejected, StoreUnavailable

__all__ = ["uploading_publisher"]

logger = logging.getLogger("reliamq.claim_check")

MAX_REQUESTS = 8
CLOSED = "the publisher was closed before the body was uploaded to the object store"


@dataclass(eq=False)
class _Call:
    """A call of `publish` whose message has not been queued yet. `problem` says what it is waiting for."""

    message: Message
    timeout: asyncio.Timeout
    problem: str = "an earlier message with the same key was still waiting for the object store at the deadline"


class _UploadingPublisher:
    """Wraps the application's publisher. Messages of topics without a claim check pass straight through."""

    def __init__(self, publisher: TopicPublisher, transforms: Transforms) -> None:
        self._publisher = publisher
        self._transforms = transforms
        self._loop = asyncio.get_running_loop()
        self._requests = asyncio.Semaphore(MAX_REQUESTS)
        self._key_locks = WeakValueDictionary[Hashable, asyncio.Lock]()  # they are granted in call order
        self._calls = set[_Call]()
        self._closed = False
        self._drained = asyncio.Event()

    def publish(self, message: Message, *, deadline: timedelta) -> Awaitable[Confirmation]:
        transform = self._transforms.get(message.topic)
        if transform is None:
            return self._publisher.publish(message, deadline=deadline)
        if asyncio.get_running_loop() is not self._loop:
            return publish_in_loop(self.publish, message, deadline, self._loop)

        if transform.needs_upload(message) or (message.topic, message.key) in self._key_locks:
            return self._upload_and_publish(transform, message, deadline)
        return self._publisher.publish(message, deadline=deadline)

    async def _upload_and_publish(
        self, transform: ClaimCheckTransform, message: Message, deadline: timedelta
    ) -> Confirmation:
        if self._closed:
            raise Rejected(message.topic, message.id, CLOSED)
        transform.wrap(message)  # checks the size of a message that the topic has not created

        lock = asyncio.Lock()
        if message.key is not None:
            lock = self._key_locks.setdefault((message.topic, message.key), lock)

        expires = self._loop.time() + deadline.total_seconds()
        call = _Call(message, asyncio.timeout_at(expires))
        self._calls.add(call)
        try:
            async with call.timeout, lock:
                if transform.needs_upload(message):
                    message = await self._upload(transform, call)
        except TimeoutError:
            raise Rejected(message.topic, message.id, f"{call.problem}; the message was not sent") from None
        finally:
            self._calls.remove(call)
            if self._closed and not self._calls:
                self._drained.set()

        # Nothing has been awaited since the lock was released, so the next message with this key is queued later
        return await self._publisher.publish(message, deadline=timedelta(seconds=expires - self._loop.time()))

    async def _upload(self, transform: ClaimCheckTransform, call: _Call) -> Message:
        """Retry the upload until it succeeds or is cancelled."""
        call.problem = "the body was not uploaded to the object store by the deadline"
        delay = RetryDelay(first=0.1, ceiling=2.0)

        while True:
            try:
                async with self._requests:
                    return await transform.offload(call.message)
            except StoreUnavailable as error:
                call.problem = f"cannot upload the body: {error}"
            await asyncio.sleep(delay.longer())

    async def drain(self, deadline: timedelta) -> None:
        """Stop accepting uploads, wait for the running ones, and reject those that miss the deadline (P7)."""
        self._closed = True
        if self._calls:
            with anyio.move_on_after(deadline.total_seconds()):
                await self._drained.wait()
        if not self._calls:
            return

        ids = ", ".join(call.message.id for call in self._calls)
        logger.error("closed with %d messages that were waiting for the object store: %s", len(self._calls), ids)
        for call in self._calls:
            call.problem = CLOSED
            if not call.timeout.expired():
                call.timeout.reschedule(self._loop.time())
        await self._drained.wait()


@asynccontextmanager
async def uploading_publisher(
    publisher: TopicPublisher, transforms: Transforms, close_deadline: timedelta
) -> AsyncIterator[TopicPublisher]:
    """Wrap the application's publisher during the block, and then wait up to `close_deadline` for running uploads."""
    uploading = _UploadingPublisher(publisher, transforms)
    try:
        yield uploading
    finally:
        with anyio.CancelScope(shield=True):
            await uploading.drain(close_deadline)
