"""The messages of the shop. reliamq imports the module ``topics`` of each installed app."""

from pydantic import BaseModel

from reliamq.django import app


class OrderPlaced(BaseModel):
    order: int
    account: str
    amount: int


orders = app.topic("orders", OrderPlaced, key=lambda placed: placed.account)
