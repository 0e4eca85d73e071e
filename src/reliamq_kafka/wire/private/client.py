"""Access to the connections and the metadata of aiokafka's network client."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from weakref import WeakSet

from aiokafka import AIOKafkaConsumer
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.client import AIOKafkaClient
from aiokafka.cluster import ClusterMetadata
from aiokafka.conn import AIOKafkaConnection, ScramAuthenticator

__all__ = [
    "client_of",
    "close_with_connections",
    "connections_of",
    "is_closed",
    "scram_steps",
    "start_metadata_updates",
    "transport_of",
]

_closed_clients = WeakSet[AIOKafkaClient]()


def client_of(owner: AIOKafkaConsumer | AIOKafkaAdminClient) -> AIOKafkaClient:
    """Return the client that holds the connections of a consumer or an admin client."""
    return owner._client


def connections_of(client: AIOKafkaClient) -> dict[tuple[int, int], AIOKafkaConnection]:
    """Return the connections on which a client sends, by broker and `ConnectionGroup`. Some may be closed."""
    return client._conns  # type: ignore[no-any-return]  # the client has no types


def transport_of(connection: AIOKafkaConnection) -> asyncio.WriteTransport | None:
    """Return the transport of a connection, or None if it is not open."""
    return None if connection._writer is None else connection._writer.transport


async def close_with_connections(closing: Awaitable[None], client: AIOKafkaClient) -> None:
    """Await `closing`, which closes a consumer or an admin client, and then close any remaining connections."""
    try:
        await closing
    finally:  # some were opened meanwhile, or the event loop is shutting down and cancelled the close
        _closed_clients.add(client)
        if client._sync_task is not None:
            client._sync_task.cancel()
        for connection in client._conns.values():
            connection.close()


def is_closed(client: AIOKafkaClient) -> bool:
    """Return whether a client must open no more connections. A fetch or a lookup can outlive its consumer."""
    return client in _closed_clients


def start_metadata_updates(
    client: AIOKafkaClient, update: Callable[[ClusterMetadata, Collection[str] | None], Awaitable[bool]]
) -> None:
    """Make a client call `update` periodically and when its metadata is stale, until the client is closed.

    `update` gets the metadata to update and the topics of interest, and returns whether it succeeded.
    """
    client._metadata_update = update
    client._sync_task = asyncio.create_task(client._md_synchronizer(), name="Kafka metadata updates")


def scram_steps(mechanism: str, user: str, password: str) -> Callable[[bytes | None], Awaitable[bytes | None]]:
    """Return a function that computes the client's next SCRAM message, or None when the exchange is complete.

    It gets the server's last message, or None at the start. It raises ValueError or KeyError if that message is wrong.
    """
    authenticator = ScramAuthenticator(
        loop=asyncio.get_running_loop(),
        sasl_mechanism=mechanism,
        sasl_plain_username=user,
        sasl_plain_password=password,
    )

    async def next_message(reply: bytes | None) -> bytes | None:
        step = await authenticator.step(reply)
        return None if step is None else bytes(step[0])

    return next_message
