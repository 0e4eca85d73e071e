"""Turns a worker's attempts into events, if the setting `history.keep` is set."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import Any

from reliamq.history.recording.buffer import EventBuffer
from reliamq.history.recording.descriptions import GroupDescriptions
from reliamq.history.recording.events import EventRecord
from reliamq.spi import Message, Undecodable, return_topic
from reliamq.stores import Databases
from reliamq.stores.history_tables import Event, Evidence
from reliamq.topics import Topic
lazy from reliamq.consuming.observer import FinishedAttempt

__all__ = ["AttemptRecorder"]


class AttemptRecorder:
    """Queues an event for each failed attempt, and for each handled message that leaves no other evidence.

    Args:
        buffer: Receives the events.
        topics: The application's topics by name.
        groups: Its groups.
        keep: How long the events are retained.
        databases: The databases that store them.
    """

    def __init__(
        self,
        buffer: EventBuffer,
        topics: Mapping[str, Topic[Any]],
        groups: GroupDescriptions,
        keep: timedelta,
        databases: Databases,
    ) -> None:
        self._buffer = buffer
        self._keep = keep
        self._databases = databases
        self._external = {
            source: topic
            for topic in topics.values()
            if topic.foreign is not None
            for source in (topic.name, return_topic(topic.name))
        }
        self._with_evidence = {
            (topic, group, message_type)
            for (topic, group), description in groups.items()
            for message_type, row in description.handlers.items()
            if row.evidence in (Evidence.INBOX, Evidence.LEASE)
        }

    def record(self, attempt: FinishedAttempt) -> None:
        """See `reliamq.monitoring.Listener.attempted`."""
        delivery = attempt.delivery
        message = delivery.message
        if attempt.error is None and (message.topic, delivery.group, message.type) in self._with_evidence:
            return

        kind = Event.HANDLED if attempt.error is None else Event.FAILED
        event = EventRecord.from_message(kind, self._identify(message), delivery.group, self._keep)
        event.attempt = attempt.number
        event.retry_delay = attempt.retry_delay
        event.detail = attempt.error

        for tenant in self._databases.owners_of(message):
            self._buffer.add(tenant, event)

    def _identify(self, message: Message) -> Message:
        """Return a message with the topic, the id and the type that its handler and its dead letter have."""
        if (topic := self._external.get(message.topic)) is None:
            return message

        with suppress(Undecodable):  # that is then the error of the attempt
            message = topic.reader.identify(message)
        return replace(message, topic=topic.name)
