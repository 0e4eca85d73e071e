"""Finds the rights that a user lacks.

An application that lacks a right when it starts ends with an error, which names the missing rights, as far as
Kafka tells them, and the commands that grant them.  A program that already runs goes on trying instead.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from reliamq.spi import NotPermitted
from reliamq_kafka.catalog.commands import allow
from reliamq_kafka.settings import KafkaSettings
from reliamq_kafka.wire.rights import Operations, Seen

__all__ = ["Missing", "lacking", "lacking_to_use", "not_permitted"]


class Missing(NamedTuple):
    """Operations that a user may not do.

    of: on what, such as `topic 'orders'` or `cluster`.  joined: " or " if one is enough, " and " if all are needed.
    """

    operations: Sequence[str]
    of: str
    joined: str = " and "


def not_permitted(settings: KafkaSettings, missing: Sequence[Missing]) -> NotPermitted:
    """Return an error that names the missing rights, and the commands that grant them."""
    rights = "; ".join(f"{one.joined.join(one.operations)} on {one.of}" for one in missing)
    grants = " && ".join(allow(settings, " --operation ".join(one.operations), f"--{one.of}") for one in missing)
    return NotPermitted(settings.url, rights, f"whoever runs the cluster grants it with: {grants}")


def lacking(name: str, seen: Seen, *needed: str) -> list[Missing]:
    """Return which `needed` operations the user may not do on a topic.  seen: the topic as this user sees it."""
    operations = [one for one in needed if one not in seen.may]
    if "Describe" in operations:  # without it Kafka says nothing of the others
        operations = ["Describe"]
    return [Missing(operations, f"topic '{name}'")] if operations else []


def lacking_to_use(name: str, seen: Seen, cluster: Operations, *needed: str) -> list[Missing]:
    """Return which rights a user lacks to do the `needed` operations on a topic, and to create it if it is missing.

    seen: the topic as this user sees it.  cluster: the operations that the user may do on the cluster.
    """
    if "Describe" not in seen.may:  # each of these two implies it
        return [Missing(["Write", "Read"], f"topic '{name}'", " or ")]
    if not seen.exists and "Create" not in cluster:
        needed = ("Create", *needed)
    return lacking(name, seen, *needed)
