"""Compares what the services have sent with what they have applied. It reads only their own tables."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import psycopg
from psycopg.rows import class_row

GROUPS = {"orders": ("invoices",), "prepaid": ("invoices",), "activity": ("feed", "audit")}
"""The groups that record each message of a topic. The saga's groups are judged by its outcomes."""
ORDERED_KINDS = ("plain", "blocking retry")
"""Non-blocking retries, replayed dead letters and delayed messages may be overtaken."""


class Sent(NamedTuple):
    service: str
    token: str
    topic: str
    account: str
    number: int | None
    kind: str = "plain"
    cause: str | None = None
    is_certain: bool = True
    delay: float = 0.0
    at: float = 0.0


class Effect(NamedTuple):
    group: str
    token: str
    result: str | None = None
    position: str = ""
    at: float = 0.0


@dataclass(frozen=True)
class Books:
    """The rows of both services. The effects of each group are in the order in which they were applied."""

    sent: Sequence[Sent]
    effects: Sequence[Effect]

    def violations(self) -> dict[str, list[str]]:
        """Describe the messages that are lost, doubled, reordered, early or phantom, by these words."""
        found = defaultdict(list)
        for word, description in (*self._check_counts(), *self._check_sagas(), *self._check_order()):
            found[word].append(description)
        return dict(found)

    def longest_delay(self, since: float, until: float) -> float:
        """Return the longest time from a commit in this period to the effect, in the group that never fails."""
        sent_at = {message.token: message.at for message in self.sent if since <= message.at <= until}
        delays = [
            each.at - sent_at[each.token] for each in self.effects if each.group == "feed" and each.token in sent_at
        ]
        return max(delays, default=0.0)

    def _check_counts(self) -> Iterator[tuple[str, str]]:
        applied = defaultdict(list)
        for effect in self.effects:
            if effect.result is None:
                applied[effect.group, effect.token].append(effect)

        for message in self.sent:
            for group in GROUPS.get(message.topic, ()):
                effects = applied.pop((group, message.token), [])
                if not effects and message.is_certain:
                    yield "lost", f"{group}: {message}"
                if len(effects) > 1:
                    yield "doubled", f"{message}: {effects}"
                if effects and effects[0].at < message.at + message.delay - 1:
                    yield "early", f"{message}: {effects}"

        yield from (("phantom", str(effects)) for effects in applied.values())

    def _check_sagas(self) -> Iterator[tuple[str, str]]:
        results = defaultdict(list)
        for effect in self.effects:
            if effect.result is not None:
                results[effect.token].append(effect.result)

        paid = {message.cause for message in self.sent if message.topic == "payments"}
        for order in self.sent:
            if order.topic != "orders" or order.delay:
                continue

            found = results.pop(order.token, [])
            allowed = [["paid"], ["expired", "refunded"]] if order.token in paid else [["expired"]]
            if found in allowed:
                continue
            if sorted(found) in allowed:
                yield "reordered", f"{order}: {found}"
            elif any(Counter(found) < Counter(complete) for complete in allowed):
                yield "lost", f"a step of the saga of {order}: {found}"
            else:
                yield "doubled", f"a step of the saga of {order}: {found}"

        yield from (("phantom", f"{token}: {found}") for token, found in results.items())

    def _check_order(self) -> Iterator[tuple[str, str]]:
        """Check the order of each service's commits, and that no reply overtakes its cause in the other service."""
        ordered = {message.token: message for message in self.sent if message.kind in ORDERED_KINDS}
        latest: dict[tuple[str, str, str], Sent] = {}
        replied: set[tuple[str, str | None]] = set()

        for effect in self.effects:
            message = ordered.get(effect.token)
            if message is None or effect.result is not None:
                continue

            key = (effect.group, message.service, message.account)
            if key in latest and message.number < latest[key].number:
                yield "reordered", f"{effect} of {message} follows {latest[key]}"
            else:
                latest[key] = message

            if (effect.group, message.token) in replied:
                yield "reordered", f"{effect} of {message} follows the reply to it"
            replied.add((effect.group, message.cause))


def read_books(databases: Mapping[str, str]) -> Books:
    """Read the database of each service. The effects come first, so that each has its message."""
    effects = []
    for url in databases.values():
        effects += _select(url, Effect, 'SELECT "group", token, result, position, at FROM effects ORDER BY place')

    sent = []
    for service, url in databases.items():
        sent += _select(url, Sent, f"SELECT '{service}' AS service, * FROM sent")
    return Books(sent, effects)


def _select(url: str, row_class: type, query: str) -> list:
    with psycopg.connect(url, row_factory=class_row(row_class)) as connection:
        return connection.execute(query).fetchall()
