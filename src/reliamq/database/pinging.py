"""Tests a connection from the pool before each transaction, as cheaply as that can be done.

A transaction of one statement makes three round trips, and SQLAlchemy's own test would add one, or three with asyncpg.
"""

from __future__ import annotations

import select
import time
from collections.abc import Callable
from math import inf
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import Engine, event

from reliamq.database.connecting import SOCKETS, driver_of

__all__ = ["ping_briefly", "ping_sparingly"]

RECENT_SECONDS = 1.0
"""No firewall forgets a connection so soon after its use, and a server that ends it says so on the socket."""
SPARED = {"psycopg": SOCKETS["psycopg"], "psycopg_async": SOCKETS["psycopg"], "pymysql": SOCKETS["pymysql"]}
"""The drivers that leave on the socket what comes between two statements. For others the event loop reads it away."""


def ping_briefly(engine: Engine) -> None:
    """Make asyncpg test a connection in one round trip."""
    usual = engine.dialect.do_ping

    def ping(connection: Any) -> bool:
        try:  # what has no parameters is not prepared, so a pooler needs no transaction around it
            connection.run_async(lambda plain: plain.execute("SELECT 1"))
        except Exception:  # the usual way meets the error again, and raises it so that the pool understands it
            return usual(connection)
        return True

    if engine.dialect.driver == "asyncpg":
        setattr(engine.dialect, "do_ping", ping)  # noqa: B010  # SQLAlchemy has no event for it


def ping_sparingly(engine: Engine) -> None:
    """Leave out the test of a connection that was used a moment ago, unless something has come on its socket since."""
    socket_of = SPARED.get(engine.dialect.driver)
    if socket_of is None or not hasattr(select, "poll"):  # Windows lacks it
        return
    usual, returned = engine.dialect.do_ping, WeakKeyDictionary[Any, float]()

    @event.listens_for(engine, "checkin")
    def note(connection: Any, _record: object) -> None:
        if connection is not None:  # else it was given up
            returned[driver_of(connection)] = time.monotonic()

    def ping(connection: Any) -> bool:
        driver = driver_of(connection)
        is_recent = time.monotonic() < returned.get(driver, -inf) + RECENT_SECONDS
        return (is_recent and _is_silent(driver, socket_of)) or usual(connection)

    setattr(engine.dialect, "do_ping", ping)  # noqa: B010  # as above


def _is_silent(driver: Any, socket_of: Callable[[Any], int]) -> bool:
    """Return whether the socket of a driver's connection has nothing to read, and is open at both ends."""
    poll = select.poll()
    try:
        poll.register(socket_of(driver), select.POLLIN)
    except Exception:  # the driver has closed it, and each says so in another way
        return False
    return not poll.poll(0)
