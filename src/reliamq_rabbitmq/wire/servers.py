"""Decides in which order this process tries the nodes of a cluster.

A node on the minority side of a network partition accepts connections but serves no quorum queue, so a client that
leaves it must not choose it again at random.
"""

from __future__ import annotations

import random
import time
from collections.abc import Sequence

from reliamq_rabbitmq.wire.client import Connection

__all__ = ["address_of", "avoid_node", "order_servers"]

AVOID_SECONDS = 60.0
_avoided_until: dict[tuple[str | None, int | None], float] = {}


def address_of(server: str) -> tuple[str, int]:
    """Return the host and the port in `host:port`."""
    host, _, port = server.rpartition(":")
    return host.strip("[]").lower(), int(port)


def avoid_node(connection: Connection) -> None:
    """Try this connection's node last for the next minute."""
    _avoided_until[connection.url.host, connection.url.port] = time.monotonic() + AVOID_SECONDS


def order_servers(servers: Sequence[str], near: Connection | None = None) -> list[str]:
    """Return the servers in random order, with the node of `near` first and the most recently avoided node last."""
    now = time.monotonic()
    preferred = None if near is None else (near.url.host, near.url.port)

    def rank(server: str) -> tuple[bool, float]:
        address = address_of(server)
        return address != preferred, max(now, _avoided_until.get(address, now))

    return sorted(random.sample(servers, len(servers)), key=rank)
