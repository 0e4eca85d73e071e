"""A pytest plugin with which all SQLite engines of a test process share their compiled statements.

Each engine has its own cache, and a test opens dozens of engines that run most statements only once. Engines of
database servers are not affected, because their SQL depends on the server.
"""

import pytest
from sqlalchemy.dialects.sqlite.base import SQLiteDialect
from sqlalchemy.util import LRUCache

CAPACITY = 1000


class SharedCache(LRUCache):
    """SQLAlchemy's keys start with the engine's dialect object. This cache compares only its class."""

    def get(self, key, default=None):
        return super().get((type(key[0]), *key[1:]), default)

    def __setitem__(self, key, compiled):
        super().__setitem__((type(key[0]), *key[1:]), compiled)


@pytest.fixture(scope="session", autouse=True)
def _shared_statement_cache():
    cache = SharedCache(CAPACITY)

    def use_cache(_dialect_class, engine):
        engine.update_execution_options(compiled_cache=cache)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SQLiteDialect, "engine_created", classmethod(use_cache))
        yield
