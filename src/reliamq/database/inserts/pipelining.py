"""Sends BEGIN and the first statement of a transaction in one round trip, through libpq's pipeline mode.

psycopg's own `Connection.pipeline()` flushes each command separately, and takes more CPU than the round trip that it
saves: 1.15 times as much for a transaction with one INSERT, where its `pq` layer takes half. That layer needs
four undocumented names: `Connection.wait`, `Connection.lock`, `waiting.Wait` and `errors.error_from_result`. If they
fail `check_internals`, statements get the ordinary execution.

COMMIT is not sent with the last statement. The server would execute it whenever that statement's wait for a lock ends,
so a caller that was cancelled or disconnected during the wait could no longer be sure of a rollback.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import Any

from psycopg import AsyncConnection, Error, OperationalError
from psycopg.errors import error_from_result
from psycopg.pq import ConnStatus, ExecStatus
from psycopg.pq.abc import PGconn, PGresult
from psycopg.waiting import Wait

from reliamq.database.sqlalchemy_internals import await_in_listener

__all__ = ["Parameters", "begin_with", "check_internals", "prepare", "roll_back"]

type Parameters = Sequence[Any] | None
"""Values in PostgreSQL's text format."""
type Exchange = Generator[Wait, Any, list[PGresult]]
IS_PREPARED = b"SELECT FROM pg_catalog.pg_prepared_statements WHERE name = $1"


def check_internals(driver: Any) -> None:
    """Use each undocumented name without sending anything. Raises any exception if one of them has changed."""
    failure = driver.pgconn.make_empty_result(ExecStatus.FATAL_ERROR)

    def exchange() -> Exchange:
        yield Wait.RW  # an idle socket is writable
        return [failure]

    (result,) = _complete(driver, exchange())
    if not issubclass(type(error_from_result(result, encoding="utf-8")), Error):
        raise TypeError("error_from_result does not return an error")


def begin_with(driver: Any, text: bytes, name: bytes | None, parameters: Parameters) -> None:
    """Begin a transaction and execute a statement, which is already prepared if it has a name."""

    def send(pgconn: PGconn) -> None:
        pgconn.send_query_params(b"BEGIN", None)
        if name is None:
            pgconn.send_query_params(text, parameters)
        else:
            pgconn.send_query_prepared(name, parameters)

    _run(driver, send)


def prepare(driver: Any, text: bytes, name: bytes) -> None:
    """Prepare a statement, unless the session already has one with this name."""
    (found,) = _run(driver, lambda pgconn: pgconn.send_query_params(IS_PREPARED, [name]))
    if not found.ntuples:
        _run(driver, lambda pgconn: pgconn.send_prepare(name, text))


def roll_back(driver: Any) -> None:
    """Roll back. Unlike psycopg's method, this keeps the prepared statements."""
    _run(driver, lambda pgconn: pgconn.send_query_params(b"ROLLBACK", None))


def _run(driver: Any, send: Callable[[PGconn], None]) -> list[PGresult]:
    """Make one round trip on a connection whose encoding is UTF-8, and return the result of each command.

    As with any statement of psycopg, a cancellation is passed on to the server.

    Raises:
        psycopg.Error: A command has failed, or the connection is lost.
    """
    try:
        results = _complete(driver, _exchange(driver.pgconn, send))
    except BaseException:
        if not driver.closed and driver.pgconn.pipeline_status:  # the next statement would receive these results
            driver.pgconn.finish()
        raise

    for result in results:
        if result.status == ExecStatus.FATAL_ERROR:
            raise error_from_result(result, encoding="utf-8")
    return results


def _complete(driver: Any, exchange: Exchange) -> list[PGresult]:
    results: list[PGresult]
    if isinstance(driver, AsyncConnection):
        results = await_in_listener(_wait(driver, exchange))
    else:
        with driver.lock:
            results = driver.wait(exchange)
    return results


async def _wait(driver: AsyncConnection[Any], exchange: Exchange) -> list[PGresult]:
    async with driver.lock:
        return await driver.wait(exchange)


def _exchange(pgconn: PGconn, send: Callable[[PGconn], None]) -> Exchange:
    """Send commands and read their results. Yields what the socket must be ready for."""
    results: list[PGresult] = []
    try:
        pgconn.enter_pipeline_mode()
        send(pgconn)
        pgconn.pipeline_sync()
        while pgconn.flush():
            yield Wait.RW
            pgconn.consume_input()

        while True:
            while pgconn.is_busy():
                yield Wait.R
                pgconn.consume_input()

            result = pgconn.get_result()
            if result is None:  # follows the result of each command
                if pgconn.status == ConnStatus.BAD:
                    raise OperationalError("the connection is lost")
            elif result.status == ExecStatus.PIPELINE_SYNC:
                pgconn.exit_pipeline_mode()
                return results
            else:
                results.append(result)
    except OperationalError:
        if not any(result.status == ExecStatus.FATAL_ERROR for result in results):
            raise
        pgconn.finish()
        return results  # the server has said why it ends the session
