"""The application that `reliamq relay` runs in the soak tests of the outbox."""

from __future__ import annotations

import os

from pydantic import BaseModel

from reliamq import Reliamq


class Order(BaseModel):
    """An order, whose `number` increases within its account."""

    account: str
    number: int
    text: str = "x" * 150


app = Reliamq()
orders = app.topic(os.environ.get("RELAYED_TOPIC", "orders"), Order, key=lambda order: order.account, groups=["g"])
