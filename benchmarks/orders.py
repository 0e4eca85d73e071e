"""The messages of the benchmarks: a model of four fields, about 250 bytes of JSON, with 1,000 keys."""

from __future__ import annotations

from collections.abc import Iterable

from pydantic import BaseModel

lazy from reliamq.spi import Message
lazy from reliamq.topics import Topic

TEXT = "x" * 150


class Order(BaseModel):
    number: int
    account: str
    amount: int
    text: str


def order(number: int, text: str = TEXT) -> Order:
    return Order(number=number, account=f"account-{number % 1000}", amount=number % 97, text=text)


def messages_of(numbers: Iterable[int], text: str = TEXT, topic: str = "ready") -> list[Message]:
    """Return the messages that reliamq makes of these orders."""
    writer = Topic(topic, Order, key=lambda order: order.account)
    return [writer.message(order(number, text)) for number in numbers]
