"""Defers the INSERT of keyed messages to the commit, so that a transaction locks its keys last, once, and sorted.

A transaction that locked a key at each flush would then wait for further keys and for business rows, in the
application's order, and could deadlock. Locking later than the INSERT is no alternative, because the lock must precede
the position.

    rows.py           which rows are still to be inserted, and which statements must not run before that
    ├─ sessions.py    applies it to the connection of a SQLAlchemy session
    └─ atomic.py      applies it to Django's `atomic()`
"""
