"""The shop's topics. The payment service declares the last two as well."""

from messages import (
    Cancel,
    Charge,
    Declined,
    OrderMessage,
    OrderPlaced,
    Paid,
    Refund,
    Release,
    Reserve,
    Reserved,
    Ship,
    SoldOut,
)

from reliamq import Topic


def order_of(message: OrderMessage) -> int:
    """Return the order's number, which is the key of each topic and the id of the saga."""
    return message.order


orders = Topic("orders", OrderPlaced, key=order_of)
cancellations = Topic("cancellations", Cancel, key=order_of)
warehouse = Topic("warehouse", Reserve, Release, Ship, key=order_of)
stock = Topic("stock", Reserved, SoldOut, key=order_of)

# With groups=, the broker keeps these messages even if the payment service has never run
charges = Topic("charges", Charge, Refund, key=order_of, groups=["payments"])
payments = Topic("payments", Paid, Declined, key=order_of)
