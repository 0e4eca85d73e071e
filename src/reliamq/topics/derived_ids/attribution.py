"""Finds the cause of a follow-up among the messages of a list handler, whose lists differ from run to run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence, Set as AbstractSet

from reliamq.spi import Message
from reliamq.topics.derived_ids.content import values_in
from reliamq.topics.tenant import TENANT_HEADER

__all__ = ["Attribution"]


class Attribution:
    """Attributes a follow-up to the message with which it shares the most values that no other message has."""

    def __init__(self, causes: Sequence[Message]) -> None:
        self._owners: dict[Hashable, int | None] = {}  # None if several messages have the feature

        for index, cause in enumerate(causes):
            for feature in {cause.id, *_features(cause.body, _key_without_tenant(cause))}:
                self._owners[feature] = None if feature in self._owners else index

    def find(self, body: bytes, key: bytes | None) -> int | None:
        """Return the index of the cause, or None if there is no single best match."""
        votes = Counter(self._owners.get(feature) for feature in _features(body, key))
        del votes[None]

        most = max(votes.values(), default=0)
        best = [index for index, count in votes.items() if count == most]
        return best[0] if len(best) == 1 else None


def _features(body: bytes, key: bytes | None) -> AbstractSet[Hashable]:
    """A value counts once by itself, and once more under the same field name."""
    fields = values_in(body)
    return {key, *fields, *(value for _, value in fields)} - {None}


def _key_without_tenant(message: Message) -> bytes | None:
    tenant = message.headers.get(TENANT_HEADER)
    return message.key if tenant is None or message.key is None else message.key.removeprefix(f"{tenant}/".encode())
