"""The shop: takes the payment for each order, and asks for a review a week after it was shipped."""

from datetime import timedelta

from events import OrderPlaced, ParcelShipped, PaymentTaken, ReviewRequested
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Reliamq, Settings, outbox
from reliamq.settings import ServiceSettings

app = Reliamq(
    Settings(
        database="sqlite:///shop.db",
        services={"fulfillment": ServiceSettings(database="sqlite:///fulfillment.db")},
    )
)
orders = app.topic("orders", OrderPlaced, key=lambda event: event.order)
payments = app.topic("payments", PaymentTaken, key=lambda event: event.order, groups=["warehouse"])
parcels = app.topic("parcels", ParcelShipped, key=lambda event: event.parcel)
reviews = app.topic("reviews", ReviewRequested, groups=["mailer"])


@app.handler(orders, group="billing", effects="transaction")
async def take_payment(event: OrderPlaced, session: AsyncSession) -> None:
    """Charge the order. The new message is linked to this one automatically."""
    outbox.add(session, payments, PaymentTaken(order=event.order, article=event.article))


@app.handler(parcels, group="care", effects="transaction")
async def request_review(event: ParcelShipped, session: AsyncSession) -> None:
    """Ask for a review when the parcel has had time to arrive."""
    outbox.add(session, reviews, ReviewRequested(order=event.order), delay=timedelta(days=7))
