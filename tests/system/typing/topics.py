"""Topics of several models; checked by mypy and by pyright, never run.  Both fail on a comment that hides no error."""

from typing import assert_type

from pydantic import BaseModel
from sqlalchemy.orm import Session

from reliamq import Reliamq, Topic, outbox
from reliamq.testing import Stage


class Placed(BaseModel):
    account: str
    amount: int


class Paid(BaseModel):
    account: str


class Shipped(BaseModel):
    account: str


class Returned(BaseModel):
    account: str


class Refunded(BaseModel):
    account: str


class Foreign(BaseModel):
    account: str


app = Reliamq()
one = app.topic("one", Placed, key=lambda placed: placed.account)
two = app.topic("two", Placed, Paid, key=lambda event: event.account, groups=["books"])
three = Topic("three", Placed, Paid, Shipped, key=lambda event: event.account, source="shop")
five = app.topic("five", Placed, Paid, Shipped, Returned, Refunded, key=lambda event: event.account)
assert_type(five, Topic[Placed | Paid | Shipped | Returned | Refunded])
assert_type(one, Topic[Placed])
assert_type(two, Topic[Placed | Paid])
assert_type(three, Topic[Placed | Paid | Shipped])
app.topic("key", Placed, Paid, key=lambda event: str(event.amount))  # type: ignore[union-attr]  # Paid has no amount
many: Topic[Placed | Paid | Shipped | Returned | Refunded | Foreign] = app.topic(
    "many", Placed, Paid, Shipped, Returned, Refunded, Foreign, key=lambda event: event.account
)
listed: list[type[BaseModel]] = [Placed, Paid]
app.topic("listed", *listed)


async def publish(session: Session, stage: Stage) -> None:
    paid, foreign = Paid(account="ada"), Foreign(account="ada")
    await two.publish(paid)
    await three.publish(paid)
    outbox.add(session, two, paid)
    await stage.publish(two, paid)
    assert_type(stage.published(two), list[Placed | Paid])
    assert_type(two.decode(two.message(paid)), Placed | Paid)
    await one.publish(paid)  # type: ignore[arg-type]
    await two.publish(foreign)  # type: ignore[arg-type]
    await three.publish(foreign)  # type: ignore[arg-type]
    outbox.add(session, two, foreign)  # type: ignore[misc]
    await stage.publish(two, foreign)  # type: ignore[misc]
