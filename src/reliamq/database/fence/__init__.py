"""The commit fence: keeps a handler from ending the transaction that holds its processed id (I2).

After an early commit, a crash would leave a part of the effect, and the retry would be skipped as a duplicate. After an
early rollback, the rest of the effect would commit without the processed id. So the fence refuses each way of ending
the transaction that it can intercept, and detects the others. `reliamq.idempotency` decides the message's outcome.

    statements.py                     recognizes SQL text that ends a transaction
    ├─ dbapi.py                       the fence of a DB-API connection, enforced by the client
    │  ├─ sessions.py                 applies it to a SQLAlchemy session
    │  │  ├─ watch.py                 the rule for second sessions, which transaction blocks and requests use too
    │  │  │  ├─ second_sessions.py    the state of one such session
    │  │  │  └─ changed_tables.py     what a helper's deferred commit has changed
    │  │  └─ uncommitted.py           finds the writes that are left for other code to commit
    │  └─ reliamq/django/fence.py     applies it to Django's `atomic()`
    └─ loan.py                        the fence of a native connection, also enforced by the server
       ├─ lent_asyncpg.py             applies it to asyncpg
       └─ lent_psycopg.py             applies it to psycopg
"""
