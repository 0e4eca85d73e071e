"""Tells the caller of a publisher which topics its backend sends in waves, through any number of wrappers."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar

from reliamq.spi import Message

__all__ = ["observing_waves", "report_waves"]

_topics: ContextVar[set[str] | None] = ContextVar("reliamq_topics_in_waves", default=None)


@contextmanager
def observing_waves() -> Iterator[set[str]]:
    """Yield a set that receives the topics that the block, or a task that it starts, sends in waves."""
    topics: set[str] = set()
    token = _topics.set(topics)
    try:
        yield topics
    finally:
        _topics.reset(token)


def report_waves(batch: Sequence[Message]) -> None:
    """Record that a batch is sent in waves."""
    if (topics := _topics.get()) is not None:
        topics.update(message.topic for message in batch)
