"""Uploads the large bodies of a relay's batch, before the batch goes to the broker.

An upload may take longer than the relay's lease, so it runs in the background and outlives its batch. Until it has
finished, its message is rejected as unavailable: the row stays in the outbox without a counted attempt (O5), later
messages with its key wait (O3), and other topics go on. When the row is claimed again, the finished upload is used.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Hashable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from math import inf

import anyio

from reliamq.claim_check.transform import Transforms
from reliamq.parts.replays import ReplayedMessage
from reliamq.runtime.outage_log import OutageLog
from reliamq.runtime.tasks import end_tasks
from reliamq.spi import Confirmation, Message, Outcome, Publisher, Rejection, RejectionReason, StoreUnavailable

__all__ = ["uploading_batches"]

logger = logging.getLogger("reliamq.claim_check")

WAIT_SECONDS = 1.0
"""How long after its start an upload may hold up a batch."""
MAX_REQUESTS = 16
MAX_UPLOADING_BYTES = 64 * 1024 * 1024
"""The bodies that unfinished uploads may hold in memory. A larger body is uploaded alone."""
PROBE_SECONDS = 0.5
"""After a failure, a topic starts one upload at a time, and pauses this long between them."""
REMEMBER_SECONDS = 600.0
"""How long a finished upload waits for its row. Another relay may have sent the row, and the object may expire."""

STILL_UPLOADING = "a body is still being uploaded to the object store"
BEHIND_UPLOAD = "an earlier message with the same key is waiting for the object store"


@dataclass(frozen=True, slots=True)
class _Upload:
    """An unfinished upload. `started` is in monotonic seconds."""

    topic: str
    started: float
    task: asyncio.Task[None]


@dataclass(frozen=True, slots=True)
class _Uploaded:
    """The body and the content type of a reference, and when its upload finished."""

    body: bytes
    content_type: str
    finished: float


@dataclass(frozen=True, slots=True)
class _Failure:
    """The latest failed upload of a topic. `time` is in monotonic seconds."""

    detail: str
    time: float


class _Uploads:
    """The unfinished and the recently finished uploads of one process's relays."""

    def __init__(self, transforms: Transforms) -> None:
        self._transforms = transforms
        self._requests = asyncio.Semaphore(MAX_REQUESTS)
        self._running: dict[Hashable, _Upload] = {}
        self._running_bytes = 0
        self._finished: dict[Hashable, _Uploaded] = {}
        self._failures: dict[str, _Failure] = {}  # by topic, until one of its uploads succeeds
        self._outage_log = OutageLog(logger)

    def start(self, message: Message) -> _Upload | None:
        """Return the running upload of a message, after starting it if necessary and possible."""
        identity = _identity(message)
        if identity not in self._running and identity not in self._finished and self._may_start(message):
            task = asyncio.create_task(self._upload(identity, message, self._failures.get(message.topic)))
            self._running[identity] = _Upload(message.topic, time.monotonic(), task)
            self._running_bytes += len(message.body)
        return self._running.get(identity)

    def _may_start(self, message: Message) -> bool:
        if self._running and self._running_bytes + len(message.body) > MAX_UPLOADING_BYTES:
            return False

        failure = self._failures.get(message.topic)
        if failure is None:
            return True

        # A single upload also gets the whole bandwidth, in case several together have timed out
        is_due = time.monotonic() >= failure.time + PROBE_SECONDS
        return is_due and all(upload.topic != message.topic for upload in self._running.values())

    async def _upload(self, identity: Hashable, message: Message, known_failure: _Failure | None) -> None:
        topic = message.topic
        try:
            async with self._requests:
                if self._failures.get(topic) not in (None, known_failure):
                    return  # another upload has failed while this one was queued
                uploaded = await self._transforms[topic].offload(message)
        except StoreUnavailable as error:
            failure = _Failure(f"cannot upload a body: {error}", time.monotonic())
            self._failures[topic] = failure
            self._outage_log.warning("topic '%s': large messages wait in the outbox: %s", topic, failure.detail)
        else:
            self._failures.pop(topic, None)
            self._finished[identity] = _Uploaded(uploaded.body, uploaded.content_type, time.monotonic())
        finally:
            del self._running[identity]
            self._running_bytes -= len(message.body)

    def result(self, message: Message) -> Message | Rejection:
        """Return the message with a reference if its upload has finished, or else the reason why it cannot be sent."""
        if (uploaded := self._finished.get(_identity(message))) is not None:
            return replace(message, body=uploaded.body, content_type=uploaded.content_type)

        failure = self._failures.get(message.topic)
        return Rejection(message.id, RejectionReason.UNAVAILABLE, failure.detail if failure else STILL_UPLOADING)

    def forget(self, message: Message) -> None:
        """Make a replay of this message upload its body again."""
        self._finished.pop(_identity(message), None)

    def forget_old(self) -> None:
        oldest = time.monotonic() - REMEMBER_SECONDS
        self._finished = {identity: done for identity, done in self._finished.items() if done.finished > oldest}

    async def cancel(self) -> None:
        await end_tasks([upload.task for upload in self._running.values()])


def _identity(message: Message) -> Hashable:
    """Identify a row's message across claims. An id may be reused, and a replay must upload again."""
    return (
        isinstance(message, ReplayedMessage),
        message.topic,
        message.id,
        message.sequence,
        message.time,
        len(message.body),
    )


class _UploadingSender:
    """A `reliamq.spi.Publisher` that replaces large bodies with references, and holds back what is not uploaded."""

    def __init__(self, publisher: Publisher, transforms: Transforms, uploads: _Uploads, wait_seconds: float) -> None:
        self._publisher = publisher
        self._transforms = transforms
        self._uploads = uploads
        self._wait_seconds = wait_seconds
        self.route = publisher.route
        self.gathering_rounds = publisher.gathering_rounds

    async def send(self, batch: Sequence[Message], *, deadline: float, chained: bool = False) -> Sequence[Outcome]:
        large = [message for message in batch if self._needs_upload(message)]
        if not large:
            return await self._publisher.send(batch, deadline=deadline, chained=chained)

        await self._upload(large, deadline)
        prepared = self._prepare(batch)

        ready = [item for item in prepared if isinstance(item, Message)]
        sent = await self._publisher.send(ready, deadline=deadline, chained=chained) if ready else ()
        if len(sent) != len(ready):  # an outcome must never be attributed to the wrong message
            raise ValueError(f"the publisher gave {len(sent)} outcomes for {len(ready)} messages")

        remaining = iter(sent)
        outcomes = [next(remaining) if isinstance(item, Message) else item for item in prepared]
        for message, outcome in zip(batch, outcomes, strict=True):
            if isinstance(outcome, Confirmation):
                self._uploads.forget(message)
        return outcomes

    def _needs_upload(self, message: Message) -> bool:
        transform = self._transforms.get(message.topic)
        return transform is not None and transform.needs_upload(message)

    async def _upload(self, messages: Sequence[Message], deadline: float) -> None:
        """Start the uploads, and wait briefly. At least half of the time until the deadline is left for the broker."""
        self._uploads.forget_old()
        running = [upload for message in messages if (upload := self._uploads.start(message)) is not None]

        now = time.monotonic()
        recent = [upload for upload in running if upload.started + self._wait_seconds > now]
        if not recent:
            return

        seconds = min(max(upload.started for upload in recent) + self._wait_seconds - now, (deadline - now) / 2)
        done, _ = await asyncio.wait([upload.task for upload in recent], timeout=max(0.0, seconds))
        for task in done:
            task.result()

    def _prepare(self, batch: Sequence[Message]) -> Sequence[Message | Rejection]:
        """Return each message as the broker gets it, or a rejection if it or an earlier one of its key must wait."""
        prepared: list[Message | Rejection] = []
        blocked = set[tuple[str, bytes | None]]()

        for message in batch:
            item: Message | Rejection = message
            if (message.topic, message.key) in blocked:
                item = Rejection(message.id, RejectionReason.BEHIND, BEHIND_UPLOAD)
            elif self._needs_upload(message):
                item = self._uploads.result(message)

            if isinstance(item, Rejection) and message.key is not None:
                blocked.add((message.topic, message.key))
            prepared.append(item)
        return prepared


@asynccontextmanager
async def uploading_batches(
    publisher: Publisher, transforms: Transforms, *, waits: bool = False
) -> AsyncIterator[Publisher]:
    """Wrap the publisher of the relays. Unfinished uploads are cancelled when the block ends.

    Args:
        publisher: Sends batches to the brokers.
        transforms: The claim checks, which must be open.
        waits: Whether a batch waits for its uploads as long as its deadline allows, as the test harness needs.
    """
    uploads = _Uploads(transforms)
    try:
        yield _UploadingSender(publisher, transforms, uploads, inf if waits else WAIT_SECONDS)
    finally:
        with anyio.CancelScope(shield=True):
            await uploads.cancel()
