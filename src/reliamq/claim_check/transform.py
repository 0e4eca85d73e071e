"""Exchanges the large bodies of one topic for references, and back."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from hashlib import sha256
from typing import Any

from reliamq.claim_check.references import Reference, object_name
from reliamq.claim_check.store import InvalidObject, ObjectStore, open_store
from reliamq.runtime.clock import Clock
from reliamq.settings import Settings
from reliamq.spi import EffectBusy, Message, StoreUnavailable, TooLarge, Undecodable
from reliamq.topics import Topic
from reliamq.topics.transforms import CLAIM_CHECK_TYPE, Transform

__all__ = ["ClaimCheckTransform", "Transforms", "transforms_of"]

OUTAGE_PAUSE = timedelta(seconds=2)
PLACEHOLDER_DIGEST = "0" * 64


class ClaimCheckTransform(Transform):
    """The claim check of one topic. The publisher or the relay calls `offload`. See `ClaimCheck` for the limits."""

    name = "a claim check"
    content_type = CLAIM_CHECK_TYPE
    has_downloads = True

    def __init__(self, topic: str, threshold_bytes: int, max_body_bytes: int) -> None:
        self.topic = topic
        self.max_body_bytes = max_body_bytes
        self._threshold_bytes = threshold_bytes
        self._store: ObjectStore | None = None

    @asynccontextmanager
    async def opened(self, settings: Settings, _clock: Clock) -> AsyncIterator[None]:
        """Use the configured store during the block. See `open_store` for the errors."""
        async with open_store(settings.object_store) as store:
            self._store = store
            try:
                yield
            finally:
                self._store = None

    def _require_store(self) -> ObjectStore:
        if self._store is None:
            raise StoreUnavailable("the object store", f"topic '{self.topic}' is not part of an open application")
        return self._store

    # --- publishing ------------------------------------------------------------------------------------------------

    def wrap(self, message: Message, /) -> Message:
        """Return the message unchanged, because the outbox holds the whole body. Raises TooLarge."""
        if len(message.body) > self.max_body_bytes:
            raise TooLarge(self.topic, message.id, f"{self._over_limit(len(message.body))}; send less, or raise it")
        return message

    def needs_upload(self, message: Message) -> bool:
        """Return whether a message has a large body. A replayed dead letter already has a reference."""
        return len(message.body) > self._threshold_bytes and message.content_type != CLAIM_CHECK_TYPE

    def preview(self, message: Message, /) -> Message:
        """Return a message of the size that `offload` would return, without I/O."""
        if not self.needs_upload(message):
            return message
        return Reference(PLACEHOLDER_DIGEST, len(message.body), message.content_type).replace_body(message)

    async def offload(self, message: Message, /) -> Message:
        """Upload the body of a message that `needs_upload`, and return the message with a reference.

        After an error or a cancellation, the object is either complete or absent.

        Raises:
            StoreUnavailable: The upload failed.
        """
        digest = await _digest(message.body)
        await self._require_store().put(object_name(self.topic, message, digest), message.body)
        return Reference(digest, len(message.body), message.content_type).replace_body(message)

    # --- consuming -------------------------------------------------------------------------------------------------

    def download_size(self, message: Message, /) -> int:
        """Return how many bytes `unwrap` downloads."""
        reference = Reference.parse(message.body) if message.content_type == CLAIM_CHECK_TYPE else None
        return 0 if reference is None or reference.size > self.max_body_bytes else reference.size

    async def unwrap(self, message: Message, /) -> Message:
        """Return the message with its verified body. A message without a reference is returned unchanged."""
        if message.content_type != CLAIM_CHECK_TYPE:
            return message

        reference = Reference.parse(message.body)
        if reference is None:
            raise Undecodable("", message.id, "its claim check reference is malformed")
        if reference.size > self.max_body_bytes:
            raise Undecodable("", message.id, f"{self._over_limit(reference.size)}; raise it, then replay the message")

        name = object_name(self.topic, message, reference.digest)
        try:
            body = await self._download(name, reference)
        except StoreUnavailable as error:
            raise EffectBusy(OUTAGE_PAUSE, f"cannot download the body: {error}") from error
        except InvalidObject as error:
            raise Undecodable("", message.id, f"{error}; restore the object, then replay the message") from error

        return replace(message, body=body, content_type=reference.content_type)

    async def _download(self, name: str, reference: Reference) -> bytes:
        store = self._require_store()
        body = await store.get(name, reference.size)
        if await _digest(body) != reference.digest:
            raise InvalidObject(f"object {store.url}/{name} does not have the SHA-256 of the published body")
        return body

    def _over_limit(self, size: int) -> str:
        return f"its body of {size} bytes is over the claim check's max_body_bytes of {self.max_body_bytes}"


Transforms = Mapping[str, ClaimCheckTransform]
"""The claim checks of an application, by topic name."""


def transforms_of(topics: Iterable[Topic[Any]]) -> Transforms:
    """Return the claim checks of those topics that have one."""
    return {
        topic.name: transform
        for topic in topics
        for transform in topic.codec.transforms
        if isinstance(transform, ClaimCheckTransform)
    }


async def _digest(body: bytes) -> str:
    # In a thread, because hashing a large body would stall the event loop, and hashlib releases the GIL
    return (await asyncio.to_thread(sha256, body)).hexdigest()
