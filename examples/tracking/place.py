"""Places two orders. The second is for an article that is sold out."""

import anyio
from events import OrderPlaced

from reliamq import outbox
from shop import app, orders


async def main() -> None:
    """Add the message of each order in a transaction of its own."""
    async with app:
        for number, article in ((4711, "kettle"), (4712, "teapot")):
            async with app.transaction() as session:
                outbox.add(session, orders, OrderPlaced(order=number, article=article, cents=2900))


anyio.run(main)
