"""Lets a feature such as multi-tenancy divide an application into namespaces, each with its own outbox."""

from __future__ import annotations

from collections.abc import Mapping

from reliamq.spi import Message

__all__ = ["SINGLE_NAMESPACE", "Namespaces"]


class Namespaces:
    """What a producer must know about the namespaces of its application. This base class describes a single one.

    Attributes:
        reserved_bytes: The most bytes that a relay adds to a message to name its namespace.
        has_own_locks: Whether outboxes need separate key locks even though their table settings are equal.
    """

    reserved_bytes = 0
    has_own_locks = False

    def name_in(self, headers: Mapping[str, str]) -> str | None:
        """Return the namespace that the headers of a new message name, as the default for `tenant=`."""
        return None

    def preview(self, message: Message) -> Message:
        """Return the largest message that a relay may send for this one."""
        return message


SINGLE_NAMESPACE = Namespaces()
