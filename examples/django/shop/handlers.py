"""The shop's message handlers. reliamq imports the module ``handlers`` of each installed app."""

from django.db.models import F

from reliamq import DeadLetter
from reliamq.django import app
from shop.models import Account
from shop.topics import OrderPlaced, orders


@app.handler(orders, group="accounting", effects="transaction")
def charge(placed: OrderPlaced) -> None:
    """Charge the account. The change commits together with the message's id, so it is applied once."""
    if placed.amount < 0:
        raise DeadLetter("the amount is negative")
    Account.objects.get_or_create(name=placed.account)
    Account.objects.filter(name=placed.account).update(charged=F("charged") + placed.amount)
