"""The messages that the services exchange."""

from typing import Literal

from pydantic import BaseModel

Kind = Literal["plain", "blocking retry", "long retry", "dead letter", "delayed", "delayed on the broker"]


class Event(BaseModel):
    """A message about an account, which is its key.

    Attributes:
        token: Identifies the message for the checker, independently of reliamq's ids.
        kind: What happens to the message on its way.
    """

    token: str
    account: str
    kind: Kind = "plain"


class OrderPlaced(Event):
    will_be_paid: bool = True


class PrepaidOrder(Event):
    """An order of the additional load. It has one effect, and no saga."""


class Reminder(Event):
    pass


class Activity(Event):
    """`cause` is the token of the shop's message to which this one replies, on the same topic and with the same key."""

    cause: str | None = None


class Paid(Event):
    order: str


class Outcome(BaseModel):
    """A step of an order's saga."""

    order: str
    account: str
    result: Literal["paid", "expired", "refunded"]


def account_of(message: Event | Outcome) -> str:
    return message.account
