"""Connects to any node of the cluster that answers, and limits how long requests to the broker may take.

It does not connect again by itself, because the caller must first decide about the messages that were under way.
"""

from __future__ import annotations

import asyncio
import random
import re
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any, TypeVar

from aiormq.connection import Connection, TCPTransportFactory, TLSTransportFactory
from aiormq.exceptions import AMQPError
from yarl import URL

from reliamq.parts.closing import close_in_time, end_tasks
from reliamq.spi import BrokerUnavailable, NotPermitted
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Channel, ConnectionLost, open_channel
from reliamq_rabbitmq.wire.errors import why_not_connected
from reliamq_rabbitmq.wire.lenient import LenientTransport

__all__ = [
    "FAILURES",
    "answered",
    "close",
    "close_channel",
    "connect",
    "lacking_right",
    "new_channel",
    "open_connection",
    "reaching",
    "short_channel",
    "unavailable",
    "version_in",
    "version_of",
]

CLOSE_SECONDS = 5.0
FAILURES = (AMQPError, OSError, RuntimeError, TimeoutError)
"""What any request may raise if the broker or the way to it fails; RuntimeError stands for a closed connection."""
LACKING = re.compile(r"(?:\w+ )?access to .+ refused for user|it refuses user .+|there is no virtual host .+")
"""How an error says that a right is missing, in the broker's words and in ours."""
REMEDY = "permit it with rabbitmqctl set_permissions; what each user needs is in reliamq's page on RabbitMQ"
SIGN_IN = "correct the user name, the password or the virtual host in the URL, or in the settings"
T = TypeVar("T")


async def answered(awaitable: Awaitable[T], seconds: float) -> T:
    """Return the broker's answer to a request of the client aiormq.

    Raises TimeoutError after ``seconds``, ConnectionLost if the connection ends, and the errors of aiormq.
    """
    # In a task of its own, because aiormq could otherwise hide a cancellation behind an error of the broker
    asking = asyncio.ensure_future(awaitable)
    asking.add_done_callback(_hear)
    try:
        async with asyncio.timeout(seconds):
            await asyncio.wait({asking})
    finally:
        if not asking.done():  # it is late, or the caller was cancelled: the request ends first
            await close_in_time(end_tasks({asking}), "a question to the broker")
    try:
        return asking.result()
    except asyncio.CancelledError as error:  # aiormq raises it when a connection dies, though nobody cancelled anything
        raise ConnectionLost(f"the connection ended: {error!r}") from error


def _hear(asking: asyncio.Task[Any]) -> None:
    if not asking.cancelled():
        asking.exception()  # else the event loop complains of an error that came too late for anybody


async def connect(settings: RabbitmqSettings, purpose: str) -> Connection:
    """Connect to one of the servers.  purpose: names the connection for people who look at the broker.

    Raises BrokerUnavailable that says what is wrong with each server.
    """
    servers = random.sample(settings.servers, len(settings.servers))
    context, faults = settings.ssl_context(), dict[str, list[str]]()
    for server in servers:
        transport = LenientTransport(TLSTransportFactory() if settings.tls else TCPTransportFactory())
        connection = Connection(
            _url(settings, server),
            context=context,
            transport_factory=transport,
            client_properties={"connection_name": f"reliamq {purpose}"},
        )
        try:
            await answered(connection.connect(), settings.request_timeout_seconds)
        except FAILURES as error:
            faults.setdefault(why_not_connected(settings, error, transport.reason), []).append(server)
            await close(connection)  # it may have opened in the moment in which the time was over
        except BaseException:
            await close(connection)
            raise
        else:
            return connection
    said = "; ".join(f"{', '.join(sorted(at))}: {fault}" for fault, at in faults.items())
    raise BrokerUnavailable(settings.url, said)


def _url(settings: RabbitmqSettings, server: str) -> URL:
    host, _, port = server.rpartition(":")
    host = host.strip("[]")
    user, password = settings.credentials
    return URL.build(
        scheme="amqps" if settings.tls else "amqp",
        host=host,
        port=int(port),
        user=user,
        password=password,
        path="/" if settings.virtual_host == "/" else "/" + settings.virtual_host.replace("/", "%2F"),
        query={"heartbeat": settings.heartbeat_seconds},
    )


async def close(connection: Connection) -> None:
    """Close a connection within seconds, even in a cancelled task."""
    await close_in_time(_quietly(connection.close(ConnectionLost("closed"))), "a connection")


async def _quietly(closing: Awaitable[None]) -> None:
    with suppress(*FAILURES):
        await answered(closing, CLOSE_SECONDS)


@asynccontextmanager
async def open_connection(settings: RabbitmqSettings, purpose: str) -> AsyncIterator[Connection]:
    """Keep a connection open for the ``with`` block.  purpose: its name on the broker.  Raises BrokerUnavailable."""
    connection = await connect(settings, purpose)
    try:
        yield connection
    finally:
        await close(connection)


async def new_channel(connection: Connection, settings: RabbitmqSettings, *, confirms: bool = False) -> Channel:
    """Open a channel within the request timeout.  confirms: whether the broker confirms what is published on it."""
    opening = asyncio.ensure_future(open_channel(connection, confirms=confirms))
    try:
        return await answered(opening, settings.request_timeout_seconds)
    except BaseException:
        if opening.done() and not opening.cancelled() and opening.exception() is None:
            await close_channel(opening.result())
        raise


@asynccontextmanager
async def short_channel(
    connection: Connection, settings: RabbitmqSettings, *, confirms: bool = False
) -> AsyncIterator[Channel]:
    """Open a channel for the ``with`` block, for requests that the broker may refuse."""
    # With its refusal the broker closes the channel, and only this one
    channel = await new_channel(connection, settings, confirms=confirms)
    try:
        yield channel
    finally:
        await close_channel(channel)


async def close_channel(channel: Channel) -> None:
    """Close a channel within seconds, even in a cancelled task."""
    await close_in_time(_quietly(channel.finish()), "a channel")


def unavailable(settings: RabbitmqSettings, what: str, error: BaseException) -> BrokerUnavailable:
    """Return the error that callers get when the broker or the network failed.  what: the task that failed."""
    if isinstance(error, BrokerUnavailable):
        return error
    return BrokerUnavailable(settings.url, f"{what}: {str(error) or repr(error)}")


def lacking_right(settings: RabbitmqSettings, text: str) -> NotPermitted | None:
    """Return NotPermitted if an error's text says that this user may not sign in, or lacks a right; otherwise None."""
    lacking = LACKING.search(text)
    if lacking is None:
        return None
    return NotPermitted(settings.url, lacking[0], REMEDY if "access to" in lacking[0] else SIGN_IN)


@contextmanager
def reaching(settings: RabbitmqSettings, what: str, *, starts: bool = False) -> Iterator[None]:
    """Turn errors of the broker in the ``with`` block into BrokerUnavailable.

    what: the task that the block does, for the text of the error.
    starts: whether the application is just starting.  Then a refused user or a missing right raises NotPermitted.
    """
    try:
        yield
    except (BrokerUnavailable, *FAILURES) as error:
        # Waiting would not give the user the right
        if starts and (lacking := lacking_right(settings, str(error))):
            raise lacking from error
        if isinstance(error, BrokerUnavailable):
            raise
        raise unavailable(settings, what, error) from error


def version_of(connection: Connection) -> tuple[int, ...]:
    """Return the RabbitMQ version of the connected node, such as ``(4, 0, 7)``; empty if it is unknown."""
    text = connection.server_properties.get("version")
    return version_in(text.decode(errors="replace") if isinstance(text, bytes | bytearray) else str(text))


def version_in(text: str) -> tuple[int, ...]:
    """Return the numbers of a version, such as ``(4, 0, 7)`` for ``4.0.7-rc.1``; empty if there are none."""
    found = re.match(r"\d+(\.\d+)*", text)
    return tuple(map(int, found[0].split("."))) if found else ()
