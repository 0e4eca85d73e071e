"""Connects to any node of the cluster that answers, and limits how long requests to the broker may take.

It does not connect again by itself, because the caller must first decide about the messages that were under way.
"""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import AsyncIterator, Awaitable, Collection, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any, TypeVar

from aiormq.connection import Connection, TCPTransportFactory, TLSTransportFactory
from aiormq.exceptions import AMQPError
from yarl import URL

from reliamq.parts.closing import close_in_time
from reliamq.parts.repeated_log import limit_repeats
from reliamq.runtime.tasks import end_tasks, keep_until_it_ends, run_shielded
from reliamq.spi import BrokerUnavailable, NotPermitted
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Channel, ConnectionLost, open_channel
from reliamq_rabbitmq.wire.errors import why_not_connected
from reliamq_rabbitmq.wire.lenient import LenientTransport
from reliamq_rabbitmq.wire.servers import address_of, order_servers

__all__ = [
    "FAILURES",
    "answered",
    "close",
    "close_channel",
    "connect",
    "describe",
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
CLIENT_LOGGERS = ("aiormq.connection", "aiormq.channel")
"""During an outage they log a line for each connection attempt and for each channel."""
STAGGER_SECONDS = 1.0
"""How long a connection attempt runs alone before the next server is tried as well."""
FAILURES = (AMQPError, OSError, RuntimeError, TimeoutError)
"""What any request may raise if the broker or the way to it fails; RuntimeError stands for a closed connection."""
LACKING = re.compile(r"(?:\w+ )?access to .+ refused for user|it refuses user .+|there is no virtual host .+")
"""How an error says that a right is missing, in the broker's words and in ours."""
REMEDY = "permit it with rabbitmqctl set_permissions; what each user needs is in reliamq's page on RabbitMQ"
SIGN_IN = "correct the user name, the password or the virtual host in the URL, or in the settings"
T = TypeVar("T")


async def answered(awaitable: Awaitable[T], seconds: float) -> T:
    """Return the broker's answer to a request of the client aiormq.

    Raises TimeoutError after `seconds`, ConnectionLost if the connection ends, and the errors of aiormq.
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
        raise ConnectionLost("the connection to the broker ended") from error


def _hear(asking: asyncio.Task[Any]) -> None:
    if not asking.cancelled():
        asking.exception()  # else the event loop complains of an error that came too late for anybody


async def connect(settings: RabbitmqSettings, purpose: str, near: Connection | None = None) -> Connection:
    """Connect to the first server that answers.

    A silent server delays the attempt at the next one by `STAGGER_SECONDS`, and not by the whole request timeout.

    Args:
        settings: The cluster.
        purpose: Names the connection in the broker's management interface.
        near: A connection whose node is tried first.

    Raises:
        BrokerUnavailable: No server accepted the connection.  The error has the reason for each server.
    """
    limit_repeats(CLIENT_LOGGERS)

    untried = order_servers(settings.servers, near)
    context = settings.ssl_context()
    attempts: dict[asyncio.Task[Connection | str], str] = {}
    faults: dict[str, list[str]] = {}
    connection: Connection | None = None

    try:
        while connection is None and (untried or attempts):
            if untried:
                server = untried.pop(0)
                attempts[asyncio.create_task(_connect_to(settings, server, purpose, context))] = server

            timeout = STAGGER_SECONDS if untried else None
            done, _ = await asyncio.wait(attempts, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            if done:
                attempt = done.pop()
                server = attempts.pop(attempt)
                result = attempt.result()
                if isinstance(result, str):
                    faults.setdefault(result, []).append(server)
                else:
                    connection = result
    except BaseException:
        await close_in_time(_abandon(attempts), "a connection attempt")
        raise

    if connection is None:
        said = "; ".join(f"{', '.join(sorted(at))}: {fault}" for fault, at in faults.items())
        raise BrokerUnavailable(settings.url, said)

    if attempts:
        keep_until_it_ends(asyncio.create_task(_abandon(attempts)))
    return connection


async def _connect_to(
    settings: RabbitmqSettings, server: str, purpose: str, context: ssl.SSLContext | None
) -> Connection | str:
    """Return a connection to one server, or the reason why there is none."""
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
        reason = why_not_connected(settings, error, transport.reason)
        await close(connection)  # it may have opened in the moment in which the time was over
        return reason
    except BaseException:
        await close(connection)
        raise
    return connection


async def _abandon(attempts: Collection[asyncio.Task[Connection | str]]) -> None:
    """Cancel connection attempts, and close the connections of those that have succeeded."""
    await end_tasks(attempts)
    for attempt in attempts:
        if not attempt.cancelled() and not isinstance(result := attempt.result(), str):
            await close(result)


def _url(settings: RabbitmqSettings, server: str) -> URL:
    host, port = address_of(server)
    user, password = settings.credentials
    return URL.build(
        scheme="amqps" if settings.tls else "amqp",
        host=host,
        port=port,
        user=user,
        password=password,
        path="/" if settings.virtual_host == "/" else "/" + settings.virtual_host.replace("/", "%2F"),
        query={"heartbeat": settings.heartbeat_seconds},
    )


async def close(connection: Connection) -> None:
    """Close a connection within seconds, even in a cancelled task."""
    await _close_quietly(connection.close(ConnectionLost("closed")))


async def _close_quietly(closing: Awaitable[None]) -> None:
    # Not `close_in_time`, which would log a warning for each channel of a silent connection
    task = asyncio.create_task(_quietly(closing))
    keep_until_it_ends(task)
    await run_shielded(asyncio.wait({task}, timeout=CLOSE_SECONDS))


async def _quietly(closing: Awaitable[None]) -> None:
    with suppress(*FAILURES):
        await answered(closing, CLOSE_SECONDS)


@asynccontextmanager
async def open_connection(settings: RabbitmqSettings, purpose: str) -> AsyncIterator[Connection]:
    """Keep a connection open for the `with` block.  purpose: its name on the broker.  Raises BrokerUnavailable."""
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
    """Open a channel for the `with` block, for requests that the broker may refuse."""
    # With its refusal the broker closes the channel, and only this one
    channel = await new_channel(connection, settings, confirms=confirms)
    try:
        yield channel
    finally:
        await close_channel(channel)


async def close_channel(channel: Channel) -> None:
    """Close a channel within seconds, even in a cancelled task."""
    await _close_quietly(channel.finish())


def describe(error: BaseException) -> str:
    """Return a text for an error of the broker or the network.  A timeout has none of its own."""
    return str(error) or ("the broker did not answer in time" if isinstance(error, TimeoutError) else repr(error))


def unavailable(settings: RabbitmqSettings, what: str, error: BaseException) -> BrokerUnavailable:
    """Return the error that callers get when the broker or the network failed.  what: the task that failed."""
    if isinstance(error, BrokerUnavailable):
        return error
    return BrokerUnavailable(settings.url, f"{what}: {describe(error)}")


def lacking_right(settings: RabbitmqSettings, text: str) -> NotPermitted | None:
    """Return NotPermitted if an error's text says that this user may not sign in, or lacks a right; otherwise None."""
    lacking = LACKING.search(text)
    if lacking is None:
        return None
    return NotPermitted(settings.url, lacking[0], REMEDY if "access to" in lacking[0] else SIGN_IN)


@contextmanager
def reaching(settings: RabbitmqSettings, what: str, *, starts: bool = False) -> Iterator[None]:
    """Turn errors of the broker in the `with` block into BrokerUnavailable.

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
    """Return the RabbitMQ version of the connected node, such as `(4, 0, 7)`; empty if it is unknown."""
    text = connection.server_properties.get("version")
    return version_in(text.decode(errors="replace") if isinstance(text, bytes | bytearray) else str(text))


def version_in(text: str) -> tuple[int, ...]:
    """Return the numbers of a version, such as `(4, 0, 7)` for `4.0.7-rc.1`; empty if there are none."""
    found = re.match(r"\d+(\.\d+)*", text)
    return tuple(map(int, found[0].split("."))) if found else ()
