"""Commands through psycopg's `pgconn` cannot be checked. If one ends the transaction, the handler is not retried."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import product
from typing import Any

import anyio
import psycopg
import pytest

from reliamq import DeadLetter
from reliamq.spi import TransactionRequired
from reliamq.testing import run
from tests.support.early_commits import EARLY_COMMITS
from tests.support.servers.pgbouncer import run_pgbouncer
from tests.support.tiers import full

from .conftest import Order, effects, handler_for, maybe_await, metadata, open_inbox, processed, write
from .test_early_commit import COMMITS, LATE, OTHER_ENDS
from .test_handlers import new_app

pytestmark = pytest.mark.anyio
on_psycopg = pytest.mark.parametrize("kind", ["psycopg.AsyncConnection", *full("psycopg.Connection")])

UNPREVENTABLE = [f"ROLLBACK; {LATE}", f"ROLLBACK; BEGIN; {LATE}; COMMIT", "CLOSE ALL; COMMIT"]


@pytest.fixture(params=["direct", pytest.param("pgbouncer", marks=pytest.mark.full("postgresql"))])
def through(request: pytest.FixtureRequest, postgresql_url: str) -> Iterator[str]:
    if request.param == "direct":
        yield postgresql_url
        return
    with run_pgbouncer(postgresql_url) as pooled:
        yield pooled


@on_psycopg
async def test_no_part_of_the_effect_is_committed(kind: str, postgresql_url: str, through: str) -> None:
    """I2"""

    async def handler(commands: list[str], connection: Any) -> None:
        await write(connection, "first half")
        for command in commands:
            connection.pgconn.exec_(command.encode())
        with suppress(TransactionRequired):
            await write(connection, "second half")
        connection.pgconn.exec_(b"COMMIT")  # a new transaction has no fence

    ends = [text for text in COMMITS + OTHER_ENDS + EARLY_COMMITS["postgresql"] if text not in UNPREVENTABLE]
    async with open_inbox(kind, postgresql_url, through=through) as inbox:
        for end, then in product(ends, ([], ["BEGIN"])):
            with pytest.raises(DeadLetter, match="pgconn"):
                await inbox.apply("m", partial(handler, [end, *then]))

        assert (effects(postgresql_url), processed(postgresql_url)) == ([], [])
        assert await inbox.apply("m")


@on_psycopg
async def test_only_a_replaced_transaction_makes_an_error_permanent(
    kind: str, postgresql_url: str, through: str
) -> None:
    async def handler(statement: str, command: bytes, connection: Any) -> None:
        with suppress(psycopg.DataError):
            await maybe_await(connection.execute(statement))
        connection.pgconn.exec_(command)
        raise LookupError

    async with open_inbox(kind, postgresql_url, through=through) as inbox:
        for statement in ("SELECT 1", "SELECT 1 / 0", "RESET ALL", "DO $$ BEGIN RESET ALL; END $$"):
            with pytest.raises(LookupError):
                await inbox.apply("m", partial(handler, statement, b"SELECT 1"))
        for statement in ("SELECT 1", "SELECT 1 / 0"):
            with pytest.raises(DeadLetter):
                await inbox.apply("m", partial(handler, statement, b"ROLLBACK; BEGIN"))


@on_psycopg
@pytest.mark.parametrize("names", ["abc", *full("a")], ids=["batch", "single"])
@pytest.mark.parametrize("command", ["CLOSE ALL; COMMIT; BEGIN", *full(*UNPREVENTABLE)])
async def test_a_commit_that_the_server_allows_is_neither_repeated_nor_acknowledged(
    kind: str, postgresql_url: str, names: str, command: str
) -> None:
    """I2"""
    app, orders = new_app()
    handled: list[str] = []

    async def handler(batch: list[Order], connection: Any) -> None:
        handled.extend(order.name for order in batch)
        connection.pgconn.exec_(command.encode())

    app.handler(orders, group="billing", effects="transaction")(handler_for(kind, handler, list[Order]))

    async with run(app, metadata=metadata, database=postgresql_url) as stage:
        for name in names:
            await stage.publish(orders, Order(name=name))
        await stage.settled()

        assert sorted(handled) == list(names)
        assert len(stage.dead_letters) == len(names)


async def test_the_attempt_after_a_timeout_is_not_skipped_as_a_duplicate(postgresql_url: str) -> None:
    """I2"""

    async def handler(connection: Any) -> None:
        connection.pgconn.exec_(b"CLOSE ALL; COMMIT")
        timeout.cancel()
        await anyio.sleep_forever()

    async with open_inbox("psycopg.AsyncConnection", postgresql_url) as inbox:
        with anyio.CancelScope() as timeout:
            await inbox.apply("m", handler)
        with pytest.raises(DeadLetter):
            await inbox.apply("m")


async def test_a_block_does_not_commit_a_replaced_transaction(postgresql_url: str) -> None:
    app, _ = new_app()

    async with run(app, metadata=metadata, database=postgresql_url):
        with pytest.raises(TransactionRequired, match="pgconn"):
            async with app.transaction(psycopg.AsyncConnection) as connection:
                connection.pgconn.exec_(f"ROLLBACK; BEGIN; {LATE}".encode())

        assert effects(app.settings.database) == []
