"""Topics of several models; checked by mypy and by pyright, never run.  Both fail on a comment that hides no error."""

from typing import assert_type

from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp
from pydantic import BaseModel
from sqlalchemy.orm import Session

from reliamq import Reliamq, Topic, outbox
from reliamq.serializers import Avro, Protobuf, Raw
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


class Pipes:
    content_type = "text/x-pipes"

    def serialize(self, model: Paid) -> bytes:
        return model.account.encode()

    def deserialize(self, body: bytes, model_class: type[Paid]) -> Paid:
        return model_class(account=body.decode())


times = app.topic("times", Timestamp, Duration, key=lambda time: time.seconds, serializer=Protobuf())
assert_type(times, Topic[Timestamp | Duration])
assert_type(app.topic("scans", bytes, serializer=Raw()), Topic[bytes])
assert_type(app.topic("avro", Placed, Paid, serializer=Avro({Placed: "{}", Paid: {}})), Topic[Placed | Paid])
assert_type(app.topic("pipes", Paid, serializer=Pipes()), Topic[Paid])


@app.handler(times, group="clock", effects="transaction")
def record_time(time: Timestamp, session: Session) -> None:
    outbox.add(session, times, time)
    outbox.add(session, times, b"")  # type: ignore[misc]
