"""Decides what identifies each follow-up of one run of a transactional handler, or of the dead-letter hooks.

Too little would give two messages one id, and consumers would skip the second. Too much, such as a new serial number in
the body, would give one message two ids. In doubt, a message gets a new id, and its group gets a `RepeatRisk`.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence, Set as AbstractSet
from contextvars import ContextVar
from dataclasses import dataclass, replace
from hashlib import blake2b
from itertools import count
from typing import Any

from reliamq.runtime.unprotected import IDS_BY_POSITION, warn_if_transactional
from reliamq.spi import DeadLetterRecord, Delivery
from reliamq.topics.derived_ids.attribution import Attribution
from reliamq.topics.derived_ids.content import content_of, listed_strings, values_in
from reliamq.topics.derived_ids.hashing import derive_id, timestamp_in
from reliamq.topics.derived_ids.risks import RepeatRisk
from reliamq.topics.tenant import TENANT_HEADER

__all__ = ["HandlerRun", "Origin", "active_run", "current_run", "hook_run", "in_own_transaction", "named_id"]

Parts = tuple[str | bytes, ...]


@dataclass(frozen=True, slots=True)
class Origin:
    """What all runs of a handler share.

    Attributes:
        topic: The name of its topic.
        group: The name of its group.
        fixed_type: The type under which all its messages are deduplicated, or an empty string for their own types.
        takes_list: Whether it takes a list of messages.
        is_encrypted: Whether its topic is encrypted. An id must not let anyone confirm a guess about a plaintext.
        risks: The risks of its group.
    """

    topic: str
    group: str
    fixed_type: str
    takes_list: bool
    is_encrypted: bool
    risks: set[RepeatRisk]


class HandlerRun:
    """One call of a transactional handler.

    Args:
        origin: The handler.
        deliveries: Its messages.
        resource: Its session or connection, or None in Django.

    Attributes:
        started_at: The Unix time of the call.
        is_over: Whether the call has ended. A task that a handler starts keeps the handler's context.
    """

    _attribution: Attribution | None = None
    _listed: AbstractSet[str] | None = None

    def __init__(self, origin: Origin, deliveries: Sequence[Delivery], resource: Any) -> None:
        self.started_at = time.time()
        self.is_over = False
        self._origin = origin
        self._deliveries = deliveries
        self._resource = resource
        self._counters: dict[tuple[int, Parts], Iterator[int]] = {}
        self._causes: dict[int, Parts] = {}

    @property
    def may_be_repeated(self) -> bool:
        """Whether this is a retry, a replay or a repair."""
        delivery = self._deliveries[0]
        return delivery.attempt > 1 or delivery.message.only_group is not None

    def owns(self, transaction: Any) -> bool:
        """Return whether a session or a connection is that of the handler."""
        if self._resource is None:
            return hasattr(transaction, "in_atomic_block")
        return _sync_form(transaction) is _sync_form(self._resource)

    def use_cause_id(self, cause_id: str) -> None:
        """Derive from this id instead of that of the handled message. Call it before the first follow-up."""
        (delivery,) = self._deliveries
        self._deliveries = [replace(delivery, message=replace(delivery.message, id=cause_id))]

    def id_for(self, address: Parts, key: bytes | None, body: bytes, *, is_encrypted: bool) -> str | None:
        """Return the id of the next follow-up, or None if none can be derived.

        Args:
            address: Its tenant, topic and type.
            key: Its key.
            body: Its body, before any transform.
            is_encrypted: Whether its topic is encrypted.
        """
        parts = (*address, key or b"")
        is_atomic = in_own_transaction.get()
        if is_atomic and not self._origin.takes_list:
            return self._id_by_position(parts, key, body, is_encrypted)

        if not is_atomic:
            self._origin.risks.add(RepeatRisk.OUTSIDE)
        if is_encrypted or (index := self._find_cause(body, key)) is None:
            return None

        # The content counts, because it may depend on the rest of the list. And a message outside the transaction
        # survives a failed attempt, so that of the next attempt is another one
        attempt = "" if is_atomic else str(self._deliveries[index].attempt)
        parts = ("content", *parts, attempt, _digest(content_of(body, self.started_at)))
        return self._derive(index, parts, self._count(index, parts))

    def id_by_name(self, names: Parts) -> str | None:
        """See `named_id`."""
        return None if self._origin.takes_list else self._next_id(("name", *names))

    def _id_by_position(self, parts: Parts, key: bytes | None, body: bytes, is_encrypted: bool) -> str:
        cause = self._deliveries[0].message
        if key is not None and key not in (cause.key or b"") and key not in cause.body:
            self._origin.risks.add(RepeatRisk.NEW_KEY)

        # A message for each line of an order keeps its id, even if the handler iterates over a set
        if self._listed is None:
            self._listed = listed_strings(cause.body)
        if self._listed and not is_encrypted:
            parts += tuple(sorted({value for _, value in values_in(body) if value in self._listed}))

        return self._next_id(("position", *parts))

    def _next_id(self, parts: Parts) -> str:
        if position := self._count(0, parts):
            self._origin.risks.add(RepeatRisk.POSITION)
            if parts[0] == "position":  # the caller of `named_id` can choose neither a key nor an id
                warn_if_transactional(IDS_BY_POSITION)
        return self._derive(0, parts, position)

    def _find_cause(self, body: bytes, key: bytes | None) -> int | None:
        if len(self._deliveries) == 1:
            return 0
        if self._attribution is None:
            self._attribution = Attribution([delivery.message for delivery in self._deliveries])
        return self._attribution.find(body, key)

    def _count(self, index: int, parts: Parts) -> int:
        """Return how many earlier follow-ups had this cause and these parts."""
        return next(self._counters.setdefault((index, parts), count()))

    def _derive(self, index: int, parts: Parts, position: int) -> str:
        if index not in self._causes:
            self._causes[index] = self._describe_cause(index)
        return derive_id(self._deliveries[index].message.id, *self._causes[index], str(position), *parts)

    def _describe_cause(self, index: int) -> Parts:
        origin = self._origin
        cause = self._deliveries[index].message
        identity = (cause.headers.get(TENANT_HEADER, ""), origin.topic, origin.group, origin.fixed_type or cause.type)
        if timestamp_in(cause.id) is not None:
            return (*identity, "")

        # A chosen id can return on a different message, once a restore or its expiry has removed it from the inbox
        if cause.causation_id is not None:  # its own handler may have run again, and written another body
            return (*identity, cause.correlation_id or "")
        return (*identity, cause.time.isoformat() if origin.is_encrypted else _digest(cause.body))


current_run: ContextVar[HandlerRun | None] = ContextVar("reliamq.handler_run", default=None)
in_own_transaction: ContextVar[bool] = ContextVar("reliamq.in_own_transaction", default=False)
"""True while the outbox creates a message for the transaction of the current run."""


def active_run() -> HandlerRun | None:
    """Return the run of the transactional handler that is calling, if there is one."""
    run = current_run.get()
    return None if run is None or run.is_over else run


def named_id(*names: str) -> str | None:
    """Return the id of the next follow-up with these names in the handler's transaction, or None if there is none."""
    run = active_run()
    return None if run is None else run.id_by_name(names)


def _sync_form(transaction: Any) -> object:
    return getattr(transaction, "sync_session", transaction)


def _digest(content: bytes) -> bytes:
    return blake2b(content, digest_size=16).digest()


class _HookRun(HandlerRun):
    """Hooks have no transaction, so a second run may send only the rest. Only its content identifies a message."""

    def owns(self, transaction: Any) -> bool:
        return False

    def id_by_name(self, names: Parts) -> None:
        return None


def hook_run(record: DeadLetterRecord) -> HandlerRun | None:
    """Return the run of all hooks for one dead letter, or None if their messages need new ids."""
    message = record.message
    if message.only_group is not None:  # each replay that fails is a new failure, and nothing tells two of them apart
        return None

    # A record does not show whether its topic is encrypted
    origin = Origin(message.topic, f"{record.group}/hooks", "", takes_list=False, is_encrypted=True, risks=set())
    return _HookRun(origin, [Delivery(message)], resource=None)
