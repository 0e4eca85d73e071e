"""Finds the servers that hold the data at the moment, and sends commands to them.

reliamq uses only redis-py's client for a single server.  The clients for Sentinel and Cluster repeat a command whose
answer was lost, and hide the connection on which `WAIT` must follow the write.  So this file finds the server for a
key, and searches again when a server says that the data moved.  No command runs twice: a lost answer is an error.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any, TypeVar

from redis.asyncio import Redis
from redis.crc import key_slot
from redis.exceptions import NoScriptError

from reliamq.spi import BrokerUnavailable, ConfigurationError
from reliamq_redis.scripts import Script
from reliamq_redis.settings import Deployment, RedisSettings
from reliamq_redis.wire.client import Address, close_clients, make_client
from reliamq_redis.wire.errors import (
    FAILURES,
    explained,
    is_elsewhere,
    is_forbidden,
    is_hopeless,
    not_permitted,
    why_not_connected,
)
from reliamq_redis.wire.sentinels import Sentinels, lookup_failed

__all__ = ["Address", "Servers", "failure", "open_servers", "unavailable"]

SLOTS = 16_384
Answer = TypeVar("Answer")


class Servers:
    """Runs commands on the server that holds the data.  Raises ConfigurationError for unreadable certificate files."""

    def __init__(self, settings: RedisSettings) -> None:
        self._settings = settings
        self._context = settings.ssl_context()
        self._clients: dict[Address, Redis] = {}
        self._slots: list[Address | None] | None = None
        self._sentinels = Sentinels(settings, self._context) if settings.deployment is Deployment.SENTINEL else None
        self._asking = asyncio.Lock()

    # --- asking ----------------------------------------------------------------------------------------------------

    async def run(self, script: Script, keys: Sequence[str], arguments: Sequence[Any]) -> Any:
        """Run a script on the server that holds its keys, and return the answer.  Raises like `call`."""
        rest = len(keys), *keys, *arguments
        try:
            return await self.call(keys[0], "EVALSHA", script.digest, *rest)
        except NoScriptError:  # the server has run nothing; it remembers the script until it starts again
            return await self.call(keys[0], "EVAL", script.text, *rest)

    async def call(self, key: str, *command: Any, wait: float = 0.0) -> Any:
        """Run a command on the server that holds `key`.  Raises redis-py's errors, and those of `holder`.
        wait: for how many seconds the command itself may block.
        """
        try:
            async with asyncio.timeout(self._settings.request_timeout_seconds + wait):
                client: Any = self.client(await self.holder(key))  # redis-py does not say what its method takes
                return await client.execute_command(*command)
        except FAILURES as error:
            if is_elsewhere(error):
                self.forget()
            raise

    def client(self, address: Address) -> Redis:
        client = self._clients.get(address)
        if client is None:
            client = self._clients[address] = make_client(self._settings, self._context, address)
        return client

    # --- who holds what --------------------------------------------------------------------------------------------

    async def holder(self, key: str) -> Address:
        """Return the server that holds a key.  Raises BrokerUnavailable if no server is known to hold it."""
        if self._settings.deployment is Deployment.STANDALONE:
            return self._settings.addresses[0]
        if self._sentinels is not None:
            return await self._sentinels.primary()
        slots = self._slots or await self._find_slots()
        address = slots[key_slot(key.encode())]
        if address is None:
            self._slots = None
            raise BrokerUnavailable(self._settings.url, "nobody in the Cluster holds a part of the data just now")
        return address

    async def holders(self) -> Sequence[Address]:
        """Return all primaries: one, or several in a Cluster.  Raises BrokerUnavailable if no server names them."""
        if self._settings.deployment is not Deployment.CLUSTER:
            return [await self.holder("")]
        slots = self._slots or await self._find_slots()
        if not (found := sorted({address for address in slots if address is not None})):
            self._slots = None
            raise BrokerUnavailable(self._settings.url, "no server of the Cluster has a part of the data yet")
        return found

    def forget(self) -> None:
        """Forget which servers hold the data, so that the next command finds out again."""
        self._slots = None
        if self._sentinels is not None:
            self._sentinels.forget()

    async def _find_slots(self) -> list[Address | None]:
        """Return the primary of each slot of the Cluster; None stands for a slot that has none."""
        async with self._asking:
            if self._slots is None:
                named = set(self._settings.addresses)  # any node can answer, also one that was found since
                self._slots = await self._first_answer([*named, *(self._clients.keys() - named)], self._ask_node)
            return self._slots

    async def _ask_node(self, address: Address) -> list[Address | None]:
        slots: list[Address | None] = [None] * SLOTS
        for first, last, primary, *_ in await self.client(address).execute_command("CLUSTER SLOTS"):
            host = primary[0].decode() if isinstance(primary[0], bytes) else primary[0]
            slots[first : last + 1] = [(host or address[0], primary[1])] * (last + 1 - first)
        return slots

    async def _first_answer(self, addresses: Sequence[Address], ask: Callable[[Address], Awaitable[Answer]]) -> Answer:
        """Call `ask` for one server after another, and return the first answer.  Raises BrokerUnavailable."""
        settings, errors = self._settings, dict[Address, Exception]()
        for address in random.sample(addresses, len(addresses)):
            try:
                # Each has an equal part of the time, so that a frozen server leaves some for the others
                async with asyncio.timeout(settings.request_timeout_seconds / len(addresses)):
                    return await ask(address)
            except FAILURES as error:
                errors[address] = error
        raise lookup_failed(settings, errors)

    async def close(self) -> None:
        """Close all connections within a limited time."""
        clients, self._clients = self._clients, {}
        try:
            await close_clients(list(clients.values()))
        finally:
            if self._sentinels is not None:
                await self._sentinels.close()


def unavailable(settings: RedisSettings, what: str, error: BaseException) -> BrokerUnavailable:
    """Return BrokerUnavailable for an error of redis-py or the network.  what: what reliamq was doing."""
    if isinstance(error, BrokerUnavailable):
        return error
    return BrokerUnavailable(settings.url, f"{what}: {explained(settings, error)}")


def failure(settings: RedisSettings, what: str, error: BaseException) -> BrokerUnavailable | ConfigurationError:
    """Return ConfigurationError if waiting cannot help, else BrokerUnavailable.  what: what reliamq was doing."""
    if isinstance(error, BrokerUnavailable):
        return ConfigurationError(str(error)) if is_hopeless(settings, error) else error
    if is_forbidden(error):
        return not_permitted(settings, what, error)
    if is_hopeless(settings, error):
        return ConfigurationError(f"{settings.url}: {what}: {explained(settings, error)}")
    return unavailable(settings, what, error)


async def _see(settings: RedisSettings, servers: Servers, address: Address) -> None:
    """Check that a server answers.  Raises the errors of `open_servers`."""
    what = f"connecting to {address[0]}:{address[1]}"
    try:
        async with asyncio.timeout(settings.request_timeout_seconds):
            await servers.client(address).execute_command("PING")
    except FAILURES as error:
        if is_hopeless(settings, error):
            raise failure(settings, what, error) from error
        raise BrokerUnavailable(settings.url, f"{what}: {why_not_connected(settings, error)}") from error


@asynccontextmanager
async def open_servers(settings: RedisSettings) -> AsyncIterator[Servers]:
    """Find the servers, and check that each primary answers.  Close the connections at the end of the `with` block.
    Raises BrokerUnavailable, or ConfigurationError if waiting cannot help.
    """
    servers = Servers(settings)
    try:
        try:
            holders = await servers.holders()
        except BrokerUnavailable as error:
            raise failure(settings, "", error) from error
        for address in holders:
            await _see(settings, servers, address)
        yield servers
    finally:
        await servers.close()
