"""Prints one line for each outcome of a message, on stderr and independently of the logging configuration."""

from __future__ import annotations

import time
from collections.abc import Hashable, Sequence
from contextlib import suppress

import typer

from reliamq.app import Reliamq
from reliamq.extensions import Extension, Listener, PublishedBatch
from reliamq.runtime.text import visible
from reliamq.spi import (
    Ack,
    Confirmation,
    DeadLetterRecord,
    Delivery,
    Message,
    Retry,
    Settlement,
    Undecodable,
    return_topic,
)
from reliamq.topics.tenant import TENANT_HEADER

__all__ = ["MessageLog"]

COLORS = {"handled": "green", "retried": "yellow", "dead-lettered": "red"}
OUTCOME_WIDTH = len("dead-lettered")
MAX_VALUE_CHARACTERS = 200
MAX_POSTPONED = 10_000


class MessageLog(Extension):
    """Logs the messages of an application whose topics and handlers are all declared.

    Bodies and keys are never printed. For a sensitive topic, the worker has already removed the text of each error.
    """

    def __init__(self, app: Reliamq) -> None:
        self._topics = {name: topic for topic in app.topics.values() for name in (topic.name, return_topic(topic.name))}
        self._handled_types = {(handler.topic.name, handler.group, handler.message_type) for handler in app.handlers}
        self._consumed_topics = {handler.topic.name for handler in app.handlers}
        self._dead_lettered: set[Hashable] = set()  # their acknowledgements are still to come
        self._postponed: set[Hashable] = set()

    def listener(self) -> Listener:
        return Listener(published=self._on_published, settled=self._on_settled, dead_lettered=self._on_dead_lettered)

    def _on_published(self, batch: PublishedBatch) -> None:
        for message, outcome in zip(batch.messages, batch.outcomes, strict=True):
            # The other messages get their line when they are handled
            is_for_others = message.topic in self._topics and self._topic_of(message) not in self._consumed_topics
            if is_for_others and isinstance(outcome, Confirmation):
                self._print("published", message)

    def _on_dead_lettered(self, records: Sequence[DeadLetterRecord]) -> None:
        for record in records:
            self._dead_lettered.add(self._key_of(record))
            self._print("dead-lettered", record.message, record.group, attempt=record.attempts, error=record.reason)

    def _on_settled(self, settlements: Sequence[Settlement]) -> None:
        for settlement in settlements:
            if isinstance(settlement, Ack):
                self._on_ack(settlement.delivery)
            elif isinstance(settlement, Retry):
                self._on_retry(settlement)

    def _on_ack(self, delivery: Delivery) -> None:
        key = self._key_of(delivery)
        if key in self._dead_lettered:
            self._dead_lettered.remove(key)
        elif delivery.message.only_group not in (None, delivery.group):
            return  # a dead letter that was replayed for another group
        elif self._has_handler(delivery):
            attempt = delivery.attempt if delivery.attempt > 1 else None
            self._print("handled", delivery.message, delivery.group, attempt=attempt)
        else:
            self._print("skipped", delivery.message, delivery.group, reason="the group has no handler for this type")

    def _on_retry(self, retry: Retry) -> None:
        delivery = retry.delivery
        delay = f"{retry.delay.total_seconds():.1f}s"
        if retry.counts:
            self._print(
                "retried", delivery.message, delivery.group, attempt=delivery.attempt, delay=delay, error=retry.reason
            )
            return

        # A message can be postponed every few seconds, for example while a circuit breaker is open
        key = (delivery.message.topic, delivery.group, self._identify(delivery.message).id, delivery.attempt)
        if key not in self._postponed:
            if len(self._postponed) >= MAX_POSTPONED:
                self._postponed.clear()
            self._postponed.add(key)
            self._print("postponed", delivery.message, delivery.group, delay=delay, reason=retry.reason)

    def _key_of(self, item: Delivery | DeadLetterRecord) -> Hashable:
        """Return a key that a dead letter shares with its delivery."""
        return self._topic_of(item.message), item.group, item.position, self._identify(item.message).id

    def _topic_of(self, message: Message) -> str:
        topic = self._topics.get(message.topic)
        return message.topic if topic is None else topic.name

    def _identify(self, message: Message) -> Message:
        """Return the message with its type and id, which one from an external topic may lack on arrival."""
        if (topic := self._topics.get(message.topic)) is not None:
            with suppress(Undecodable):  # that error is the reason of its dead letter
                return topic.reader.identify(message)
        return message

    def _has_handler(self, delivery: Delivery) -> bool:
        message = self._identify(delivery.message)
        topic = self._topics[message.topic]
        # The result of an upcast is not checked, because that would run the user's function a second time
        return message.type in topic.reader.upcasts or (topic.name, delivery.group, message.type) in self._handled_types

    def _print(self, outcome: str, message: Message, group: str | None = None, **details: object) -> None:
        message = self._identify(message)
        fields = {
            "topic": self._topic_of(message),
            "group": group,
            "type": message.type,
            "id": message.id,
            "tenant": message.headers.get(TENANT_HEADER),
            **details,
        }

        label = typer.style(outcome.ljust(OUTCOME_WIDTH), fg=COLORS.get(outcome))
        text = " ".join(f"{name}={_quote(str(value))}" for name, value in fields.items() if value is not None)
        typer.echo(f"{time.strftime('%H:%M:%S')} {label} {text}", err=True)


def _quote(value: str) -> str:
    """Shorten and quote a value, so that it can imitate neither another field nor another line."""
    if len(value) > MAX_VALUE_CHARACTERS:
        value = f"{value[:MAX_VALUE_CHARACTERS]}..."
    if value and value.isprintable() and not any(character in value for character in ' "=\\'):
        return value

    escaped = value.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{visible(escaped)}"'
