"""Links the records of a lookup into chains of causes. There is no I/O here."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime

from reliamq.history.lookup.records import Criteria, Record
from reliamq.history.results import GroupOutcome, MessageHistory
from reliamq.history.tracking.decision import may_be_same_type

__all__ = ["Chains", "as_trees"]

MAX_DEPTH = 50
"""A deeper message starts a new tree, so that recursive code, such as a JSON encoder, can process the result."""


class Chains:
    """The messages that a lookup has found so far."""

    def __init__(self) -> None:
        self._from_outbox: dict[tuple[object, ...], Record] = {}
        self._from_consumers: dict[tuple[str, str, str], Record] = {}
        self._searched_ids: set[str] = set()
        self._searched_chains: set[str] = set()

    def add(self, criteria: Criteria, records: Iterable[Record]) -> None:
        """Add the result of a search. A row that has moved meanwhile must come after its earlier state."""
        self._searched_ids |= criteria.ids
        self._searched_chains |= criteria.correlation_ids

        for record in records:
            message = record.message
            identity = (message.topic, record.broker_id, message.type)
            if record.is_from_outbox:  # an id may be used again once its message is sent
                self._from_outbox[*identity, message.service, message.created_at] = record
            elif (known := self._from_consumers.get(identity)) is None or _detail(record) > _detail(known):
                self._from_consumers[identity] = record

    def select(self, query: Criteria, limit: int) -> tuple[Sequence[Record], bool]:
        """Return the newest matches of a query with their chains, and whether `limit` has left out a message."""
        records = self._records()
        relatives = _Relatives(records)
        selected: dict[Record, None] = {}

        for match in sorted(query.filter(records), key=_age, reverse=True):
            queue = deque([match])
            while queue:
                record = queue.popleft()
                if record in selected:
                    continue
                if len(selected) == limit:
                    return list(selected), True

                selected[record] = None
                queue += relatives.take(record)
        return list(selected), False

    def next_criteria(self, selected: Collection[Record]) -> Criteria | None:
        """Return the search for the unknown relatives of these messages, or None if everything was searched."""
        chain_ids = {record.chain_id for record in selected}
        ids = chain_ids | {record.message.causation_id or record.chain_id for record in selected}
        ids |= {record.broker_id for record in selected}  # a row limit may have hidden a message's outbox row

        # A message may have the same id as its cause, which is then in another topic
        self_references = {record.broker_id for record in selected if record.message.causation_id == record.broker_id}
        known_ids = {record.broker_id for record in self._from_outbox.values()} - self_references

        ids = {message_id for message_id in ids - known_ids - self._searched_ids if message_id.isprintable()}
        chain_ids -= self._searched_chains
        return Criteria(ids, chain_ids) if ids or chain_ids else None

    def _records(self) -> list[Record]:
        """Return the outbox rows, and the most detailed record of each other message."""
        records = []
        types_by_id = defaultdict[tuple[str, str], set[str]](set)
        for record in [*self._from_outbox.values(), *sorted(self._from_consumers.values(), key=_detail, reverse=True)]:
            message = record.message
            known_types = types_by_id[message.topic, record.broker_id]
            if record.is_from_outbox or not any(may_be_same_type(message.type, known) for known in known_types):
                known_types.add(message.type)
                records.append(record)
        return records


class _Relatives:
    """Finds the causes of a message, the messages that it caused, and the rest of its chain."""

    def __init__(self, records: Iterable[Record]) -> None:
        self._by_id = defaultdict[str | None, list[Record]](list)
        self._by_cause = defaultdict[str | None, list[Record]](list)
        self._by_chain = defaultdict[str, list[Record]](list)

        for record in sorted(records, key=_age):
            self._by_id[record.broker_id].append(record)
            self._by_cause[record.message.causation_id].append(record)
            self._by_chain[record.chain_id].append(record)

    def take(self, record: Record) -> Iterator[Record]:
        """Yield the relatives of a message, closest first, except those that were already taken in the same role."""
        yield from self._by_id.pop(record.message.causation_id, ())
        yield from self._by_cause.pop(record.broker_id, ())
        yield from self._by_chain.pop(record.chain_id, ())


def as_trees(records: Collection[Record], outcomes: Mapping[Record, Sequence[GroupOutcome]]) -> list[MessageHistory]:
    """Return the messages that have no known cause, oldest first, each with the messages that it caused."""
    oldest_first = sorted(records, key=_age)
    causes = _link(oldest_first)
    caused = defaultdict[Record | None, list[Record]](list)
    for record in oldest_first:
        caused[causes.get(record)].append(record)

    roots = deque(caused[None])

    def build(record: Record, depth: int) -> MessageHistory:
        children = caused[record]
        if depth == MAX_DEPTH:
            roots.extend(children)
            children = []

        subtrees = tuple(build(child, depth + 1) for child in children)
        return replace(record.message, groups=tuple(outcomes.get(record, ())), caused=subtrees)

    trees = {}
    while roots:
        root = roots.popleft()
        trees[root] = build(root, 1)
    return [trees[root] for root in sorted(trees, key=_age)]


def _link(oldest_first: Sequence[Record]) -> Mapping[Record, Record]:
    """Return the cause of each message for which it is certain. A cycle of ids is broken at its oldest message."""
    by_id = defaultdict[str | None, dict[str, Record]](dict)
    for record in oldest_first:
        by_id[record.broker_id].setdefault(record.message.topic, record)  # consumers skip a later one as a duplicate

    causes: dict[Record, Record] = {}
    for record in reversed(oldest_first):
        cause = _only_cause(record, by_id[record.message.causation_id].values())

        ancestor = cause
        while ancestor is not None and ancestor is not record:
            ancestor = causes.get(ancestor)
        if cause is not None and ancestor is None:
            causes[record] = cause
    return causes


def _only_cause(record: Record, with_its_id: Iterable[Record]) -> Record | None:
    """Choose among the messages that have the causation id, which is unique only within a topic."""
    candidates = [candidate for candidate in with_its_id if candidate is not record]
    if len(candidates) > 1:
        candidates = [candidate for candidate in candidates if candidate.chain_id == record.chain_id]
    if len(candidates) > 1:
        candidates = [candidate for candidate in candidates if candidate.seen_at <= record.seen_at]
    return candidates[0] if len(candidates) == 1 else None


def _age(record: Record) -> tuple[datetime, str, str]:
    return record.seen_at, record.broker_id, record.message.topic


def _detail(record: Record) -> int:
    """Return how much a consumer's record says: a dead letter more than an event, and that more than the inbox."""
    message = record.message
    return sum(value is not None for value in (message.created_at, message.key, message.correlation_id))
