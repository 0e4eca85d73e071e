"""The fulfillment service: ships each order that is paid. It has a database of its own."""

from datetime import timedelta

from events import ParcelShipped, PaymentTaken
from sqlalchemy.ext.asyncio import AsyncSession

from reliamq import Backoff, Reliamq, Settings, outbox
from reliamq.settings import ServiceSettings

SOLD_OUT = {"teapot"}

app = Reliamq(
    Settings(
        database="sqlite:///fulfillment.db",
        services={"shop": ServiceSettings(database="sqlite:///shop.db")},
    )
)
payments = app.topic("payments", PaymentTaken, key=lambda event: event.order)
parcels = app.topic("parcels", ParcelShipped, key=lambda event: event.parcel, groups=["care"])


@app.handler(
    payments, group="warehouse", effects="transaction", retry=Backoff(attempts=2, first=timedelta(seconds=0.2))
)
async def ship(event: PaymentTaken, session: AsyncSession) -> None:
    """Ship the order, unless its article is sold out."""
    if event.article in SOLD_OUT:
        raise LookupError(f"{event.article} is sold out")
    outbox.add(session, parcels, ParcelShipped(parcel=f"P-{event.order}", order=event.order))
