"""The messages of a checkout. Both services import this module."""

from datetime import timedelta

from pydantic import BaseModel


class OrderMessage(BaseModel):
    """Every message names its order."""

    order: int


class OrderPlaced(OrderMessage):
    """A customer has ordered an article."""

    article: str
    cents: int
    card: str
    pay_within: timedelta = timedelta(minutes=15)


class Cancel(OrderMessage):
    """The customer no longer wants the order."""


class Reserve(OrderMessage):
    """Asks the warehouse to set an article aside. The reply is `Reserved` or `SoldOut`."""

    article: str


class Reserved(OrderMessage):
    """The article is set aside."""


class SoldOut(OrderMessage):
    """The article is not in stock."""


class Release(OrderMessage):
    """Asks the warehouse to put a reserved article back."""

    article: str


class Ship(OrderMessage):
    """Asks the warehouse to ship a reserved article."""


class Charge(OrderMessage):
    """Asks the payment service to charge a card. The reply is `Paid` or `Declined`."""

    cents: int
    card: str


class Paid(OrderMessage):
    """The card was charged. `charge` is the provider's id."""

    charge: str


class Declined(OrderMessage):
    """The provider has refused the card."""


class Refund(OrderMessage):
    """Asks the payment service to undo a charge."""

    charge: str
