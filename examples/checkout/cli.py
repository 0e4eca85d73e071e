"""Sets the example up, acts as a customer, and shows the orders. Run `python cli.py --help`."""

import argparse
from datetime import timedelta
from pathlib import Path

import anyio
import inventory
import payments
from checkout import checkout
from messages import Cancel, OrderPlaced
from provider import CARDS, Provider
from sqlalchemy import func, select
from topics import cancellations, orders

import shop
from reliamq import outbox

CENTS = 2900


async def init(kettles: int) -> None:
    """Create the tables of both services, and stock the warehouse. A real service uses migrations."""
    for app, metadata in ((payments.app, payments.Base.metadata), (shop.app, inventory.Base.metadata)):
        async with app, app.transaction() as session:
            connection = await session.connection()
            await connection.run_sync(metadata.create_all)

    async with shop.app, shop.app.transaction() as session:
        await session.merge(inventory.Article(name="kettle", available=kettles))


async def place(order: int, article: str, card: str, pay_within: float) -> None:
    """Place an order, as the shop's web application would."""
    event = OrderPlaced(order=order, article=article, cents=CENTS, card=card, pay_within=timedelta(seconds=pay_within))
    async with shop.app, shop.app.transaction() as session:
        outbox.add(session, orders, event)


async def cancel(order: int) -> None:
    """Ask to cancel an order."""
    async with shop.app, shop.app.transaction() as session:
        outbox.add(session, cancellations, Cancel(order=order))


async def show(numbers: list[int]) -> None:
    """Print each order as the saga, the warehouse and the provider see it."""
    provider = Provider(Path("provider.db"))
    async with shop.app:
        for order in numbers:
            instance = await checkout.load(order)
            status = "unknown" if instance is None else instance.state.status
            async with shop.app.transaction() as session:
                parcels = await session.scalar(select(func.count()).where(inventory.Parcel.order_id == order))
            charged, refunded = provider.statement(order)
            print(f"order {order}: {status}; parcels {parcels}, charged {charged}, refunded {refunded}")


def main() -> None:
    parser = argparse.ArgumentParser()
    commands = parser.add_subparsers(required=True, metavar="COMMAND")

    command = commands.add_parser("init", help="create the tables, and stock the warehouse")
    command.add_argument("--kettles", type=int, default=10)
    command.set_defaults(function=init)

    command = commands.add_parser("place", help="place an order with a new number")
    command.add_argument("order", type=int)
    command.add_argument("--article", default="kettle")
    command.add_argument("--card", choices=CARDS, default="good")
    command.add_argument("--pay-within", type=float, default=900, metavar="SECONDS")
    command.set_defaults(function=place)

    command = commands.add_parser("cancel", help="ask to cancel an order")
    command.add_argument("order", type=int)
    command.set_defaults(function=cancel)

    command = commands.add_parser("show", help="show orders")
    command.add_argument("numbers", type=int, nargs="+", metavar="order")
    command.set_defaults(function=show)

    arguments = vars(parser.parse_args())
    function = arguments.pop("function")
    anyio.run(lambda: function(**arguments))


if __name__ == "__main__":
    main()
