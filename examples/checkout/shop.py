"""The shop service: the checkout saga and the warehouse."""

import os

import inventory
from checkout import checkout
from topics import charges

from reliamq import Reliamq, Settings

app = Reliamq(Settings(database=os.environ.get("SHOP_DATABASE", "sqlite:///shop.db")))
app.include_saga(checkout)
app.include_router(inventory.router)
app.include(charges)  # the shop publishes to this topic, but has no handler for it
