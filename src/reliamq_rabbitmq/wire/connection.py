"""Connects to any available node of the cluster, applies request timeouts, and translates the client's errors.

Nothing here reconnects automatically, because the caller must first decide what to do about in-flight messages.
"""

from __future__ import annotations

import asyncio
import re
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any

from aiormq.exceptions import AMQPError
from pamqp.base import Frame
from yarl import URL

from reliamq.parts.closing import close_in_time
from reliamq.parts.repeated_log import limit_repeats
from reliamq.runtime.inactivity import inactivity_timeout, note_reply
from reliamq.runtime.tasks import end_tasks, keep_until_it_ends, run_shielded
from reliamq.spi import BrokerUnavailable, NotPermitted
from reliamq_rabbitmq.settings import RabbitmqSettings
from reliamq_rabbitmq.wire.channel import Channel, ConnectionLost, open_channel
from reliamq_rabbitmq.wire.client import Connection
from reliamq_rabbitmq.wire.errors import LOGIN_ERRORS, explain_connect_error
from reliamq_rabbitmq.wire.login import Login, current_login
from reliamq_rabbitmq.wire.servers import address_of, order_servers

__all__ = [
    "CLIENT_ERRORS",
    "LIMIT_REACHED",
    "await_replies",
    "await_reply",
    "close",
    "close_channel",
    "connect",
    "describe_error",
    "new_channel",
    "open_connection",
    "permission_error",
    "temporary_channel",
    "translate_errors",
    "unavailable",
    "version_in",
    "version_of",
]

CLOSE_SECONDS = 5.0
CLIENT_LOGGERS = ("aiormq.connection", "aiormq.channel")
"""These loggers write a line for each connection attempt and each channel during an outage."""
STAGGER_SECONDS = 1.0
"""How long a connection attempt runs alone before the next server is tried as well."""
CLIENT_ERRORS = (AMQPError, OSError, RuntimeError, TimeoutError)
"""What any request may raise if the broker or the network fails. A closed connection raises RuntimeError."""
PERMISSION_DENIED = re.compile(
    r"(?:\w+ )?access to .+ refused for user|authentication failed for user .+|there is no virtual host .+"
)
"""Matches authorization and authentication failures, in the broker's errors and in those of `wire.errors`."""
PERMISSION_FIX = "grant it with rabbitmqctl set_permissions; reliamq's RabbitMQ page lists what each user needs"
CREDENTIALS_FIX = "correct the user name, the password or the virtual host in the URL, or in the settings"
LIMIT_REACHED = re.compile(r"(?:queue|exchange) limit .* is reached")
LIMIT_FIX = (
    "raise that limit (for a virtual host, max-queues of rabbitmqctl set_vhost_limits), or remove unused groups; "
    "each partition of a group needs two queues"
)


async def await_reply[T](
    awaitable: Awaitable[T], seconds: float | None, progress_at: Callable[[], float] | None = None
) -> T:
    """Await a client request with a timeout, and return the broker's reply. The client's errors pass through.

    `progress_at` returns when something last arrived that the reply waits behind, such as a delivery. That restarts the
    timeout.

    Raises:
        TimeoutError: There was no reply within `seconds`.
        ConnectionLost: The connection closed first.
    """
    # The request runs in its own task, because aiormq could otherwise replace a cancellation with a broker error
    request = asyncio.ensure_future(awaitable)
    request.add_done_callback(_retrieve_exception)
    try:
        left = seconds
        while not (await asyncio.wait({request}, timeout=left))[0]:
            if seconds is None or progress_at is None or (left := progress_at() + seconds - time.monotonic()) <= 0:
                raise TimeoutError("the broker did not respond in time")
    finally:
        if not request.done():  # after a timeout or a cancellation, the request must not outlive this call
            await close_in_time(end_tasks({request}), "a request to the broker")

    try:
        if not request.cancelled():
            note_reply()
        return request.result()
    except asyncio.CancelledError as error:  # aiormq raises it for a dead connection, although no task was cancelled
        raise ConnectionLost("the connection to the broker was lost") from error


async def await_replies(channel: Channel, requests: Sequence[Frame], seconds: float) -> list[Any]:
    """Send requests in one write, and return their replies. Each may take `seconds`; see `await_reply`.

    The broker handles them in order, and ignores those after a refusal. After any error, close the channel.
    """
    return await await_reply(channel.pipeline(requests, seconds), None)


def _retrieve_exception(request: asyncio.Task[Any]) -> None:
    """Keep asyncio from logging an exception that arrives after the caller has stopped waiting."""
    if not request.cancelled():
        request.exception()


async def connect(settings: RabbitmqSettings, purpose: str, near: Connection | None = None) -> Connection:
    """Connect to the first server that responds.

    A silent server delays the attempt on the next one by `STAGGER_SECONDS`, and not by the whole request timeout.

    Args:
        settings: The cluster.
        purpose: Names the connection in the broker's management interface.
        near: A connection whose node is tried first.

    Raises:
        BrokerUnavailable: No server accepted the connection. The error has the reason for each server.
        ConfigurationError: The TLS files or the source of the credentials have never been usable.
    """
    limit_repeats(CLIENT_LOGGERS)

    login = await current_login(settings)
    untried = order_servers(settings.servers, near)
    context = settings.ssl_context()
    attempts: dict[asyncio.Task[Connection | str], str] = {}
    failures: dict[str, list[str]] = {}
    connection: Connection | None = None

    try:
        while connection is None and (untried or attempts):
            if untried:
                server = untried.pop(0)
                attempts[asyncio.create_task(_connect_to(settings, login, server, purpose, context))] = server

            timeout = STAGGER_SECONDS if untried else None
            done, _ = await asyncio.wait(attempts, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
            if done:
                attempt = done.pop()
                server = attempts.pop(attempt)
                result = attempt.result()
                if isinstance(result, str):
                    failures.setdefault(result, []).append(server)
                else:
                    connection = result
    except BaseException:
        await close_in_time(_abandon(attempts), "a connection attempt")
        raise

    if connection is None:
        reasons = "; ".join(f"{', '.join(sorted(servers))}: {failure}" for failure, servers in failures.items())
        raise BrokerUnavailable(settings.url, reasons)

    if attempts:
        keep_until_it_ends(asyncio.create_task(_abandon(attempts)))
    return connection


async def _connect_to(
    settings: RabbitmqSettings, login: Login, server: str, purpose: str, context: ssl.SSLContext | None
) -> Connection | str:
    """Return a connection to one server, or the reason why connecting failed."""
    source = settings.credential_source
    connection = Connection(_url(settings, login, server), f"reliamq {purpose}", context)
    try:
        async with inactivity_timeout(settings.request_timeout_seconds):
            await await_reply(connection.connect(), None)
    except CLIENT_ERRORS as error:
        if source is not None and isinstance(error, LOGIN_ERRORS):
            source.rejected()
        reason = explain_connect_error(settings, login.user, error, connection.close_reason)
        await close(connection)  # it may have opened just as the timeout expired
        return reason
    except BaseException:
        await close(connection)
        raise

    if source is not None:
        source.accepted()
    return connection


async def _abandon(attempts: Collection[asyncio.Task[Connection | str]]) -> None:
    """Cancel connection attempts, and close the connections of those that have succeeded."""
    await end_tasks(attempts)
    for attempt in attempts:
        if not attempt.cancelled() and not isinstance(result := attempt.result(), str):
            await close(result)


def _url(settings: RabbitmqSettings, login: Login, server: str) -> URL:
    host, port = address_of(server)
    return URL.build(
        scheme="amqps" if settings.tls else "amqp",
        host=host,
        port=port,
        user=login.user,
        password=login.password,
        path="/" if settings.virtual_host == "/" else "/" + settings.virtual_host.replace("/", "%2F"),
        query={"heartbeat": settings.heartbeat_seconds},
    )


async def close(connection: Connection) -> None:
    """Close a connection within seconds, even in a cancelled task."""
    await _close_quietly(connection.close(ConnectionLost("closed")), CLOSE_SECONDS)


async def _close_quietly(closing: Awaitable[None], cancel_after: float | None) -> None:
    # Not `close_in_time`, which would log a warning for each channel of a silent connection
    task = asyncio.create_task(_suppress_errors(closing, cancel_after))
    keep_until_it_ends(task)
    await run_shielded(asyncio.wait({task}, timeout=CLOSE_SECONDS))


async def _suppress_errors(closing: Awaitable[None], seconds: float | None) -> None:
    with suppress(*CLIENT_ERRORS):
        await await_reply(closing, seconds)


@asynccontextmanager
async def open_connection(
    settings: RabbitmqSettings, purpose: str, near: Connection | None = None
) -> AsyncIterator[Connection]:
    """Keep a connection open for the `with` block; see `connect`."""
    connection = await connect(settings, purpose, near)
    try:
        yield connection
    finally:
        await close(connection)


async def new_channel(connection: Connection, settings: RabbitmqSettings, *, confirms: bool = False) -> Channel:
    """Open a channel, with publisher confirms if `confirms` is set. It times out only if no other one opens either."""
    opening = asyncio.ensure_future(open_channel(connection, confirms=confirms))
    try:
        return await await_reply(opening, settings.request_timeout_seconds, lambda: connection.channel_opened_at)
    except BaseException:
        if opening.done() and not opening.cancelled() and opening.exception() is None:
            await close_channel(opening.result())
        raise


@asynccontextmanager
async def temporary_channel(
    connection: Connection, settings: RabbitmqSettings, *, confirms: bool = False
) -> AsyncIterator[Channel]:
    """Open a channel for the `with` block, for requests that the broker may refuse by closing the channel."""
    channel = await new_channel(connection, settings, confirms=confirms)
    try:
        yield channel
    finally:
        await close_channel(channel)


async def close_channel(channel: Channel) -> None:
    """Close a channel, even in a cancelled task. After a few seconds, the handshake continues in the background."""
    # If it were cancelled, aiormq would send a second `channel.close`, for which the broker closes the connection
    await _close_quietly(channel.finish(), None)


def describe_error(error: BaseException) -> str:
    """Return the text of a broker or network error, including timeouts, which have no text of their own."""
    if LIMIT_REACHED.search(str(error)):
        return f"{error}; {LIMIT_FIX}"
    return str(error) or ("the broker did not respond in time" if isinstance(error, TimeoutError) else repr(error))


def unavailable(settings: RabbitmqSettings, operation: str, error: BaseException) -> BrokerUnavailable:
    """Wrap a broker or network error in BrokerUnavailable, naming the operation that failed."""
    if isinstance(error, BrokerUnavailable):
        return error
    return BrokerUnavailable(settings.url, f"{operation}: {describe_error(error)}")


def permission_error(settings: RabbitmqSettings, text: str) -> NotPermitted | None:
    """Return NotPermitted if an error's text reports failed authentication or a missing permission, or else None."""
    denial = PERMISSION_DENIED.search(text)
    if denial is None:
        return None

    source = settings.credential_source
    if source is not None and source.was_accepted and "access to" not in denial[0]:  # a rotation may be in progress
        return None
    return NotPermitted(settings.url, denial[0], PERMISSION_FIX if "access to" in denial[0] else CREDENTIALS_FIX)


@contextmanager
def translate_errors(settings: RabbitmqSettings, operation: str, *, at_startup: bool = False) -> Iterator[None]:
    """Translate the client's errors in the `with` block into those of the SPI.

    Args:
        settings: The cluster.
        operation: Describes the block's work in the error message.
        at_startup: Whether to raise NotPermitted, which callers do not retry, if access is denied.

    Raises:
        BrokerUnavailable: The broker or the network failed.
        NotPermitted: Access was denied, and `at_startup` is set.
    """
    try:
        yield
    except (BrokerUnavailable, *CLIENT_ERRORS) as error:
        if at_startup and (denied := permission_error(settings, str(error))):
            raise denied from error
        if isinstance(error, BrokerUnavailable):
            raise
        raise unavailable(settings, operation, error) from error


def version_of(connection: Connection) -> tuple[int, ...]:
    """Return the RabbitMQ version of the connected node, such as `(4, 0, 7)`; empty if it is unknown."""
    text = connection.underlying.server_properties.get("version")
    return version_in(text.decode(errors="replace") if isinstance(text, bytes | bytearray) else str(text))


def version_in(text: str) -> tuple[int, ...]:
    """Return the numbers of a version, such as `(4, 0, 7)` for `4.0.7-rc.1`; empty if there are none."""
    found = re.match(r"\d+(\.\d+)*", text)
    return tuple(map(int, found[0].split("."))) if found else ()
