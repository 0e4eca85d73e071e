"""The workload of `reliamq.cli.proving.scenario` on native connections, for `--connection`."""

from __future__ import annotations

import re
from collections.abc import Callable
from pkgutil import resolve_name
from typing import Any

from reliamq import outbox
from reliamq.cli.proving.plan import ConnectionClass, Plan, Rule
from reliamq.cli.proving.scenario import Order, PlannedOrder
from reliamq.database.native import NativePool, NativeSource, NativeTransaction, run_blocking
from reliamq.spi import Delivery
from reliamq.topics import Topic, new_message_id

__all__ = ["native_handler", "place_natively"]

# Each parameter occurs once and in order, so that psycopg's `%s` can replace it
NOW = "extract(epoch FROM statement_timestamp())"
NEXT_NUMBER = "UPDATE prove_accounts SET numbers = numbers + 1 WHERE name = $1 RETURNING numbers"
INSERT_ORDER = (
    'INSERT INTO prove_orders ("order", message_id, account, number, amount, committed_at) '  # noqa: S608  # constants
    f"VALUES ($1, $2, $3, $4, $5, {NOW})"
)
CHANGE_BALANCE = "UPDATE prove_accounts SET balance = balance + $1 WHERE name = $2"
INSERT_EFFECT = (
    "INSERT INTO prove_effects (message_id, account, number, amount, applied_at) "  # noqa: S608  # constants
    f"VALUES ($1, $2, $3, $4, {NOW})"
)
PARAMETER = re.compile(r"\$\d")


async def place_natively(
    pool: NativePool, topic: Topic[Order], plan: Plan, planned: PlannedOrder
) -> tuple[str, Order] | None:
    """Place an order in one transaction. Return its message id and message, or None if it was rolled back."""
    message_id = new_message_id()

    # These are the steps of `app.transaction`, which would need a broker to open the application
    async with NativeTransaction(NativeSource(pool)) as transaction:
        await transaction.begin()
        connection = _Connection(transaction.lend(), plan.connection)

        # This locks the account, so that its sequence numbers are in commit order
        number = await connection.execute(NEXT_NUMBER, planned.account)
        await connection.execute(INSERT_ORDER, planned.order, message_id, planned.account, number, planned.amount)

        order = planned.numbered(number)
        if plan.broken is not Rule.COMMIT_THEN_SEND:
            await connection.add_message(topic, order, message_id)

        if planned.is_rolled_back:
            return None
        await transaction.commit()

    return message_id, order


def native_handler(connection_class: ConnectionClass) -> Callable[..., Any]:
    """Return a handler that takes a connection of this class, and stores an order's effect and the new balance."""

    async def apply(order: Order, connection: Any, delivery: Delivery) -> None:
        execute = _Connection(connection, connection_class).execute
        # This locks the account, so that its effects are in commit order
        await execute(CHANGE_BALANCE, order.amount, order.account)
        await execute(INSERT_EFFECT, delivery.message.id, order.account, order.number, order.amount)

    def apply_in_thread(order: Order, connection: Any, delivery: Delivery) -> None:
        run_blocking(apply(order, connection, delivery))

    handler: Callable[..., Any] = apply_in_thread if connection_class is ConnectionClass.PSYCOPG else apply
    # The annotation selects the driver. It is set here, because the other driver may not be installed
    handler.__annotations__["connection"] = resolve_name(connection_class)
    return handler


class _Connection:
    """Gives all drivers one interface. With `psycopg.Connection`, the coroutines block instead of suspending."""

    def __init__(self, connection: Any, connection_class: ConnectionClass | None) -> None:
        self._connection = connection
        self._class = connection_class

    async def execute(self, statement: str, *arguments: object) -> Any:
        """Execute a statement, and return the value that it returns, if any."""
        if self._class is ConnectionClass.ASYNCPG:
            return await self._connection.fetchval(statement, *arguments)

        statement = PARAMETER.sub("%s", statement)
        if self._class is ConnectionClass.PSYCOPG:
            cursor = self._connection.execute(statement, arguments)
            return cursor.fetchone()[0] if cursor.description else None

        cursor = await self._connection.execute(statement, arguments)
        return (await cursor.fetchone())[0] if cursor.description else None

    async def add_message(self, topic: Topic[Order], order: Order, message_id: str) -> None:
        if self._class is ConnectionClass.PSYCOPG:
            outbox.insert(self._connection, topic, order, id=message_id)
        else:
            await outbox.insert_async(self._connection, topic, order, id=message_id)
