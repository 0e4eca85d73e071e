"""The SQLAlchemy sessions that reliamq opens for handlers and transaction blocks.

checked.py, owned.py      the default classes
isolation.py              refuses an isolation level that comes too late
engines.py                sets up and replaces the connections of their engines
factory.py                creates sessions from the application's sessionmaker or session class
├─ managed.py             adds reliamq's rules to the application's class
│  └─ savepoints.py       turns `commit()` and `rollback()` into operations on a savepoint
└─ connections.py         protects a transaction on the application's engine
spare_pools.py            a second pool, for requests that also use a session of their own
verification.py           checks that this engine leads to the database in the settings
"""
