"""The hooks on a dialect run in a fixed order."""

from contextlib import contextmanager
from itertools import permutations

import pytest
from sqlalchemy.engine.default import DefaultDialect

from reliamq.database.dialect_hooks import commit_hooks, rollback_hooks


class RecordingConnection(list):
    def commit(self):
        self.append("commit")

    def rollback(self):
        self.append("rollback")


@contextmanager
def check_replication(connection):
    yield
    connection.append("replication")


HOOKS = {
    "fence": lambda connection: connection.append("fence"),
    "pooler": lambda connection: connection.append("pooler"),
    "direct_inserts": lambda connection: connection.append("direct_inserts"),
    "replication": check_replication,
}


@pytest.mark.parametrize(
    ("hooks_of", "method", "expected"),
    [
        (commit_hooks, "do_commit", ["fence", "pooler", "commit", "replication"]),
        (rollback_hooks, "do_rollback", ["pooler", "direct_inserts", "rollback"]),
    ],
    ids=["commit", "rollback"],
)
def test_the_order_does_not_depend_on_which_hook_is_installed_first(hooks_of, method, expected):
    for names in permutations(HOOKS.keys() & expected):
        dialect = DefaultDialect()
        for name in names * 2:  # the fence is installed again in each transaction
            setattr(hooks_of(dialect), name, HOOKS[name])

        connection = RecordingConnection()
        getattr(dialect, method)(connection)

        assert connection == expected
