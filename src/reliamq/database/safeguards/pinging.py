"""Decides when the pool of a PostgreSQL engine tests a connection before handing it out.

A transaction with one statement takes three round trips. SQLAlchemy's ping would add one, or three with asyncpg. Here
a ping takes one, and is skipped for a relay, and for a connection that was just used and has received nothing since.
"""

from __future__ import annotations

import select
import socket
import struct
import sys
import time
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import Engine, event

from reliamq.database.connecting.postgresql import asyncpg_stream
from reliamq.database.connecting.servers import driver_of
from reliamq.database.dialect_hooks import wrap_method

__all__ = ["is_relay_checkout", "set_ping_policy"]

RECENT_SECONDS = 1.0
"""No firewall forgets a connection this soon after its use, and a server that ends it says so on the socket."""
NOTHING_TO_READ = 0
"""The only valid mark with psycopg, so its socket is not examined when it returns to the pool."""
BYTES_RECEIVED = struct.Struct("128xQ")
"""The field `tcpi_bytes_received` of Linux's `struct tcp_info`."""

is_relay_checkout = ContextVar("reliamq_is_relay_checkout", default=False)
"""True while a relay takes a connection. It needs no ping, because it repeats its first statement on a new one."""


def set_ping_policy(engine: Engine) -> None:
    """Apply the policy to a new engine with `pool_pre_ping`. Only psycopg and asyncpg are affected."""
    if engine.dialect.driver not in ("psycopg", "asyncpg"):
        return

    is_asyncpg = engine.dialect.driver == "asyncpg"
    read_mark = _asyncpg_mark if is_asyncpg else _psycopg_mark
    returned = WeakKeyDictionary[Any, tuple[float, int | None]]()

    def note_return(connection: Any, _record: object) -> None:
        if connection is not None:  # None if it was invalidated
            driver = driver_of(connection)
            returned[driver] = (time.monotonic(), read_mark(driver) if is_asyncpg else NOTHING_TO_READ)

    def ping(default_ping: Callable[[Any], bool], connection: Any) -> bool:
        if is_relay_checkout.get():
            return True

        driver = driver_of(connection)
        returned_at, mark = returned.pop(driver, (0.0, None))
        if mark is not None and time.monotonic() - returned_at < RECENT_SECONDS and read_mark(driver) == mark:
            return True
        return (is_asyncpg and _ping_asyncpg(connection)) or default_ping(connection)

    if hasattr(select, "poll"):  # Windows has no poll
        event.listen(engine, "checkin", note_return)
    # No event can skip a ping. One from a `checkout` listener would bypass `handle_error` and the translation of errors
    wrap_method(engine.dialect, "do_ping", ping)


def _ping_asyncpg(connection: Any) -> bool:
    try:  # a statement without parameters is not prepared, so a pooler needs no transaction around it
        connection.run_async(lambda plain: plain.execute("SELECT 1"))
    except Exception:  # the default ping hits the same error, and raises it in a form that the pool recognizes
        return False
    return True


def _psycopg_mark(driver: Any) -> int | None:
    """Return a number that stays the same while the server is silent, or None if the connection needs a ping."""
    # psycopg reads only during a statement, so whatever arrives in between stays on the socket
    return None if driver.closed or _is_readable(driver.fileno()) else NOTHING_TO_READ


def _asyncpg_mark(driver: Any) -> int | None:
    """Like `_psycopg_mark`, for asyncpg."""
    if sys.platform != "linux" or driver.is_closed():
        return None

    # The event loop consumes the server's last error message, which can arrive well before the end of the stream.
    # Only the kernel's count of received bytes still shows it. Without the count, 12 of 20 transactions that began 5 ms
    # after a pg_terminate_backend() failed, and with it none. Pinging always would cost a fourth round trip.
    try:
        stream = asyncpg_stream(driver)
        info = stream.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, BYTES_RECEIVED.size)
    except OSError, AttributeError:  # a Unix socket, or a transport that is closing
        return None

    if len(info) < BYTES_RECEIVED.size or _is_readable(stream.fileno()):
        return None
    return BYTES_RECEIVED.unpack(info)[0] or None  # an emulated kernel may not count


def _is_readable(descriptor: int) -> bool:
    """Return whether a socket has data to read, or was closed or reset by the server."""
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(0))
