"""Decides whether a handler would receive a replayed dead letter. If none would, the dead letter must stay."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from reliamq.brokers import brokers_of
from reliamq.brokers.status import open_group_reader
from reliamq.handlers import Handler
from reliamq.spi import Backend, DeadLetterRecord, GroupSpec, Message, NotPermitted, TopicSpec
from reliamq.spi.messages import is_structured
from reliamq.topics import Topic
lazy from reliamq.consuming.replay import describe_missing_handler

__all__ = ["Recipients"]

logger = logging.getLogger("reliamq.consuming")

NO_WORKER = "found no worker of group '%s' on topic '%s'; replayed messages wait in its backlog until one runs"


class Recipients:
    """Checks the dead letters of one replay against an application's handlers.

    The handlers of other applications, and the results of upcasts, are not known here. In those cases the worker
    checks: it dead-letters a replayed message again instead of skipping it.
    """

    def __init__(
        self,
        backend: Backend,
        topics: Mapping[str, Topic[Any]],
        specs: Sequence[TopicSpec],
        handlers: Sequence[Handler],
    ) -> None:
        self._backend = backend
        self._topics = topics
        self._specs = {spec.name: spec for spec in specs}
        self._declared = {(spec.name, group.name) for spec in specs for group in spec.groups}
        self._handler_names = {handler.name for handler in handlers}

        # By topic and group
        self._has_workers: dict[tuple[str, str], bool] = {}
        self._warned: set[tuple[str, str]] = set()
        self._handled_types: dict[tuple[str, str], set[str]] = {}
        for handler in handlers:
            self._handled_types.setdefault((handler.topic.name, handler.group), set()).add(handler.message_type)

    async def find_problem(self, record: DeadLetterRecord, to_group: str | None) -> str | None:
        """Return why a dead letter must not be replayed, and what to do, or None if it may be replayed.

        Raises:
            BrokerUnavailable: The workers of another application's group cannot be listed.
        """
        message = record.message
        group = to_group or record.group
        key = (message.topic, group)

        if key in self._handled_types:
            is_handled = message.type in self._handled_types[key] or self._may_change_type(message)
            return None if is_handled else describe_missing_handler(group, message.type)

        if key not in self._has_workers:
            self._has_workers[key] = await self._find_workers(*key)
        if self._has_workers[key]:
            return None

        if to_group != record.group and self._seems_retired(record, group):
            return (
                f"group '{group}' has no handler in this application, and no worker of it was found; "
                "start a worker, or name the group that handles the message with --to-group"
            )

        if key not in self._warned:
            self._warned.add(key)
            logger.warning(NO_WORKER, group, message.topic)
        return None

    def _may_change_type(self, message: Message) -> bool:
        is_unidentified = not message.type or is_structured(message.content_type)
        return is_unidentified or message.type in self._topics[message.topic].reader.upcasts

    def _seems_retired(self, record: DeadLetterRecord, group: str) -> bool:
        """Return whether nothing indicates that another application runs a group that has no handlers here."""
        if not self._handler_names:  # such as an operator's script, which never knows the groups
            return False

        has_handler_moved = group == record.group and record.handler in self._handler_names
        return has_handler_moved or (record.message.topic, group) not in self._declared

    async def _find_workers(self, topic: str, group: str) -> bool:
        backend = brokers_of(self._backend).backend_for(topic)
        spec = replace(self._specs.get(topic) or TopicSpec(topic), groups=(GroupSpec(group),))
        try:
            async with open_group_reader(backend, [spec]) as read:
                return any(status.members for status in await read() or ())
        except NotPermitted as error:  # a replay needs fewer permissions than the status
            logger.warning("cannot list the workers of group '%s': %s", group, error)
            return False
