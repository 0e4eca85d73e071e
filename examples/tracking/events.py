"""The messages that the shop and the fulfillment service exchange."""

from pydantic import BaseModel


class OrderPlaced(BaseModel):
    """The shop has accepted an order."""

    order: int
    article: str
    cents: int


class PaymentTaken(BaseModel):
    """The shop has charged an order."""

    order: int
    article: str


class ParcelShipped(BaseModel):
    """The fulfillment service has shipped an order."""

    parcel: str
    order: int


class ReviewRequested(BaseModel):
    """The customer is asked for a review."""

    order: int
