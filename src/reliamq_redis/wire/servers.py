"""Routes each command to the current primary of its key.

reliamq uses only redis-py's standalone client. The Sentinel and Cluster clients retry a command whose reply was lost,
and hide the connection on which `WAIT` must follow a write. So this module does the discovery itself, and repeats it
when an error suggests that the topology changed. No command runs twice: a lost reply is an error.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any

from redis.asyncio import Redis
from redis.crc import key_slot
from redis.exceptions import NoScriptError

from reliamq.parts.credentials import CredentialsUnavailable
from reliamq.runtime.inactivity import inactivity_timeout, note_reply
from reliamq.runtime.tasks import run_shielded
from reliamq.spi import BrokerUnavailable, ConfigurationError
from reliamq_redis.scripts import Script
from reliamq_redis.settings import Deployment, RedisSettings
from reliamq_redis.wire.client import Address, close_clients, make_client
from reliamq_redis.wire.connections import ConnectionPool
from reliamq_redis.wire.errors import (
    CLIENT_ERRORS,
    explain_connection_error,
    explain_error,
    is_permanent,
    is_permission_error,
    may_have_moved,
    not_permitted,
)
from reliamq_redis.wire.pipelining import RequestQueue
from reliamq_redis.wire.sentinels import Sentinels, lookup_failed

__all__ = ["Address", "Servers", "open_servers", "translate_error", "unavailable"]

SLOTS = 16_384
BULK_CONNECTIONS = 16
"""The limit of connections to each server for `Servers.run` with `bulk`."""


class Servers:
    """The clients of all servers, and the cached topology.

    Raises:
        ConfigurationError: A certificate file cannot be read.
    """

    def __init__(self, settings: RedisSettings) -> None:
        self._settings = settings
        self._context = settings.ssl_context()
        self._clients: dict[Address, Redis] = {}
        self._queues: dict[tuple[Address, bool], RequestQueue] = {}
        self._pools: dict[Address, ConnectionPool] = {}
        self._standalone = settings.addresses[0] if settings.deployment is Deployment.STANDALONE else None
        self._slots: list[Address | None] | None = None
        self._sentinels = Sentinels(settings, self._context) if settings.deployment is Deployment.SENTINEL else None
        self._discovery_lock = asyncio.Lock()

    # --- commands --------------------------------------------------------------------------------------------------

    async def run(self, script: Script, keys: Sequence[str], arguments: Sequence[Any], *, bulk: bool = False) -> Any:
        """Run a script on the primary of its keys, and return the reply. Raises the same errors as `call`.

        Concurrent calls are pipelined on one connection.

        Args:
            script: The script.
            keys: Its keys. The first selects the primary.
            arguments: Its other arguments.
            bulk: Whether the request or the reply may be large. Such calls have separate connections, so that they do
                not delay heartbeats and acknowledgements.
        """
        parameters = len(keys), *keys, *arguments
        try:
            queue = self._queue(await self.locate(keys[0]), bulk)
            try:
                reply = await queue.submit("EVALSHA", script.digest, *parameters)
            except NoScriptError:  # nothing ran; EVAL caches the script until the server restarts
                reply = await queue.submit("EVAL", script.text, *parameters)
        except CLIENT_ERRORS as error:
            self._note_error(error)
            raise

        note_reply()
        return reply

    async def call(self, key: str, *command: Any) -> Any:
        """Pipeline a command like `run`, and parse its reply. Raises `BrokerUnavailable` or one of `CLIENT_ERRORS`.

        Args:
            key: Selects the primary.
            *command: The command and its arguments.
        """
        return await self.submit(await self.locate(key), *command, parse=True)

    async def submit(self, address: Address, name: str, *arguments: Any, parse: bool = False) -> Any:
        """Pipeline a command like `run`, and return the raw reply unless `parse` is set. Raises as `call_blocking`."""
        queue = self._queue(address, bulk=False)
        try:
            reply = await queue.submit(*name.split(), *arguments, parse_as=name if parse else None)
        except CLIENT_ERRORS as error:
            self._note_error(error)
            raise

        note_reply()
        return reply

    def round_trip_seconds(self, address: Address) -> float:
        """Return how long the latest small requests to a server took."""
        return self._queue(address, bulk=False).round_trip_seconds

    async def call_blocking(self, address: Address, command: tuple[Any, ...], seconds: float) -> Any:
        """Run a command that blocks for up to `seconds`, and return the raw reply. Raises one of `CLIENT_ERRORS`."""
        try:
            async with inactivity_timeout(self._settings.request_timeout_seconds + seconds):
                return await self.connections(address).execute(command)
        except CLIENT_ERRORS as error:
            self._note_error(error)
            raise

    def _note_error(self, error: BaseException) -> None:
        if may_have_moved(error):
            self.invalidate()

    def _queue(self, address: Address, bulk: bool) -> RequestQueue:
        queue = self._queues.get((address, bulk))
        if queue is None:
            timeout = self._settings.request_timeout_seconds
            connections = BULK_CONNECTIONS if bulk else 1
            queue = RequestQueue(self.client(address), self.connections(address), timeout, connections=connections)
            self._queues[address, bulk] = queue
        return queue

    def connections(self, address: Address) -> ConnectionPool:
        """Return the pool that pipelined commands, blocking reads and durable writes to a server share."""
        pool = self._pools.get(address)
        if pool is None:
            pool = self._pools[address] = ConnectionPool(self.client(address), self._settings.request_timeout_seconds)
        return pool

    async def close_unused(self) -> None:
        """Close the connections that no request uses. Later requests connect again."""
        for pool in list(self._pools.values()):
            await pool.close_unused()

    def client(self, address: Address) -> Redis:
        client = self._clients.get(address)
        if client is None:
            client = self._clients[address] = make_client(self._settings, self._context, address)
        return client

    # --- topology --------------------------------------------------------------------------------------------------

    async def primary_for(self, key: str) -> Address:
        """Return the primary that serves a key. Raises `BrokerUnavailable` if none is known."""
        if self._standalone is not None:
            return self._standalone
        if self._sentinels is not None:
            return await self._sentinels.primary()

        slots = self._slots or await self._find_slots()
        address = slots[key_slot(key.encode())]
        if address is None:
            self._slots = None
            raise BrokerUnavailable(self._settings.url, "the key's hash slot is not assigned to any Cluster node")
        return address

    async def locate(self, key: str) -> Address:
        """Like `primary_for`, but raises `TimeoutError` if discovery takes longer than a request may."""
        if self._standalone is not None:
            return self._standalone
        if self._slots is not None or (self._sentinels is not None and self._sentinels.knows_primary):
            return await self.primary_for(key)  # this does not wait, and a timeout costs more than a pipelined request

        async with asyncio.timeout(self._settings.request_timeout_seconds):
            return await self.primary_for(key)

    def slot_of(self, key: str) -> int:
        """Return a key's hash slot, or 0 outside a Cluster. One command may name only keys of the same slot."""
        return key_slot(key.encode()) if self._settings.deployment is Deployment.CLUSTER else 0

    async def primaries(self) -> Sequence[Address]:
        """Return all primaries; only a Cluster has several. Raises `BrokerUnavailable` if none is known."""
        if self._settings.deployment is not Deployment.CLUSTER:
            return [await self.primary_for("")]

        slots = self._slots or await self._find_slots()
        if not (found := sorted({address for address in slots if address is not None})):
            self._slots = None
            raise BrokerUnavailable(self._settings.url, "the Cluster has no hash slots assigned yet")
        return found

    def invalidate(self) -> None:
        """Drop the cached topology, so that the next command discovers it again."""
        self._slots = None
        if self._sentinels is not None:
            self._sentinels.invalidate()

    async def _find_slots(self) -> list[Address | None]:
        """Return the primary of each hash slot, or None for an unassigned slot."""
        async with self._discovery_lock:
            if self._slots is None:
                seeds = set(self._settings.addresses)  # nodes that were discovered later can answer too
                self._slots = await self._first_reply([*seeds, *(self._clients.keys() - seeds)], self._read_slots)
            return self._slots

    async def _read_slots(self, address: Address) -> list[Address | None]:
        slots: list[Address | None] = [None] * SLOTS
        for first, last, primary, *_ in await self.connections(address).execute(("CLUSTER", "SLOTS")):
            host = primary[0].decode() if isinstance(primary[0], bytes) else primary[0]
            slots[first : last + 1] = [(host or address[0], primary[1])] * (last + 1 - first)
        return slots

    async def _first_reply[Reply](
        self, addresses: Sequence[Address], ask: Callable[[Address], Awaitable[Reply]]
    ) -> Reply:
        """Try the servers in random order, and return the first reply. Raises `BrokerUnavailable` if all fail."""
        settings = self._settings
        errors: dict[Address, Exception] = {}
        for address in random.sample(addresses, len(addresses)):
            try:
                # Split the timeout evenly, so that a frozen server leaves time for the others
                async with asyncio.timeout(settings.request_timeout_seconds / len(addresses)):
                    return await ask(address)
            except CLIENT_ERRORS as error:
                errors[address] = error
        raise lookup_failed(settings, errors)

    async def close(self) -> None:
        """Close all connections within a time limit."""
        await run_shielded(self._close())

    async def _close(self) -> None:
        queues = self._queues
        clients = self._clients
        self._queues = {}
        self._clients = {}
        try:
            for queue in queues.values():
                await queue.close()
            for pool in list(self._pools.values()):
                await pool.close()
            await close_clients(list(clients.values()))
        finally:
            if self._sentinels is not None:
                await self._sentinels.close()


def unavailable(settings: RedisSettings, operation: str, error: BaseException) -> BrokerUnavailable:
    """Wrap a client error in `BrokerUnavailable`, with `operation` as the start of its message."""
    if isinstance(error, BrokerUnavailable):
        return error
    return BrokerUnavailable(settings.url, f"{operation}: {explain_error(settings, error)}")


def translate_error(
    settings: RedisSettings, operation: str, error: BaseException
) -> BrokerUnavailable | ConfigurationError:
    """Wrap a client error: in `ConfigurationError` if it is permanent, and otherwise in `BrokerUnavailable`."""
    if isinstance(error, BrokerUnavailable):
        return ConfigurationError(str(error)) if is_permanent(settings, error) else error
    if is_permission_error(error):
        return not_permitted(settings, operation, error)
    if is_permanent(settings, error):
        return ConfigurationError(f"{settings.url}: {operation}: {explain_error(settings, error)}")
    return unavailable(settings, operation, error)


async def _ping(settings: RedisSettings, servers: Servers, address: Address) -> None:
    operation = f"connecting to {address[0]}:{address[1]}"
    try:
        async with inactivity_timeout(settings.request_timeout_seconds):
            await servers.connections(address).execute(("PING",))
    except CLIENT_ERRORS as error:
        if is_permanent(settings, error):
            raise translate_error(settings, operation, error) from error
        raise BrokerUnavailable(settings.url, f"{operation}: {explain_connection_error(settings, error)}") from error


async def _check_credential_source(settings: RedisSettings) -> None:
    """Report a source that does not work once, and not as the failure of each server."""
    if settings.credential_source is None:
        return
    try:
        await settings.credential_source.get()
    except CredentialsUnavailable as error:
        raise BrokerUnavailable(settings.url, str(error)) from error


@asynccontextmanager
async def open_servers(settings: RedisSettings, create: type[Servers] = Servers) -> AsyncIterator[Servers]:
    """Discover the primaries and ping each of them. Closes the connections on exit.

    Raises:
        BrokerUnavailable: A server cannot be reached.
        ConfigurationError: Retrying cannot help, as with wrong credentials.
    """
    await _check_credential_source(settings)

    servers = create(settings)
    try:
        try:
            primaries = await servers.primaries()
        except BrokerUnavailable as error:
            raise translate_error(settings, "", error) from error
        for address in primaries:
            await _ping(settings, servers, address)
        yield servers
    finally:
        await servers.close()
