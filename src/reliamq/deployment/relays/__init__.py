"""Protects the outbox of a production database from relays with other settings (O11).

Each relay with the production profile renews a record of its brokers and its `outbox.keep` in the database. Every relay
reads these records before its first claim, and then periodically. It keeps sent rows if the others do, and waits if its
broker is unrelated to theirs. Every module except `protection` loads SQLAlchemy.
"""
