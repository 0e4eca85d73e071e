"""Finds messages by id, key or correlation id, with the chains that they belong to. Importing it loads SQLAlchemy."""

from reliamq.history.lookup.search import look_up as look_up
