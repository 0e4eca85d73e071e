"""Decodes the published messages for a test, including those whose body or schema must be fetched first."""

from __future__ import annotations

from reliamq.app import Reliamq
from reliamq.spi import EffectBusy, Message, NotSupported, Undecodable
from reliamq.testing.staging.ledger import Ledger
from reliamq.topics import Topic

__all__ = ["Published"]


class Published:
    """The published messages, as one application reads them.

    `Stage.published` cannot await, so the harness unwraps new messages whenever the test awaits it.
    """

    def __init__(self, app: Reliamq, ledger: Ledger) -> None:
        self._app = app
        self._ledger = ledger
        self._unwrapped: dict[int, Message | Exception] = {}  # by index in the ledger

    async def unwrap(self) -> None:
        """Unwrap the messages that need it. A failure is kept for `models`, and the next call tries again."""
        topics = {name: topic for name, topic in self._app.topics.items() if topic.codec.needs_unwrap}
        if not topics:
            return

        for index, message in enumerate(self._ledger.published):
            if message.topic in topics and not isinstance(self._unwrapped.get(index), Message):
                try:
                    self._unwrapped[index] = await topics[message.topic].codec.unwrap(message)
                except (Undecodable, EffectBusy) as error:
                    self._unwrapped[index] = error

    def models[M](self, topic: Topic[M]) -> list[M]:
        """Return the models of a topic's messages, oldest first."""
        published = enumerate(self._ledger.published)
        return [self._decode(topic, index, message) for index, message in published if message.topic == topic.name]

    def _decode[M](self, topic: Topic[M], index: int, stored: Message) -> M:
        message = self._unwrapped.get(index, stored)
        if isinstance(message, Exception):
            raise message
        if index not in self._unwrapped and topic.codec.download_size(stored):
            raise NotSupported(f"the body of message {stored.id} is in the object store; await stage.settled() first")
        return topic.decode(message)
