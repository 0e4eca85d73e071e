"""The only module that replaces methods of SQLAlchemy's dialects and pools, where no event would do.

Each method is replaced once. `CommitHooks` and `RollbackHooks` have a slot for each module that takes part, and call
the slots in a fixed order, whichever was filled first. Every other method has one owner, listed in `SingleOwnerMethod`.
A dialect subclass is no alternative: it needs a driver name of its own, which changes `engine.url`.
"""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Literal, cast

from sqlalchemy import Dialect, Pool

__all__ = ["CommitHooks", "commit_hooks", "copy_for_savepoints", "rollback_hooks", "wrap_method"]

type SingleOwnerMethod = Literal[
    "do_ping",  # safeguards/pinging.py
    "do_rollback_to_savepoint",  # inserts/direct.py
    "_set_connection_characteristics",  # sqlalchemy_internals.py
    "connect",  # of a pool; elastic_pool.py
]

_lock = threading.Lock()


class CommitHooks:
    """Replaces `do_commit`. Each hook receives the pooled connection.

    Attributes:
        fence: First, raises an error if this is a handler's own commit (fence/sessions.py).
        pooler: Second, commits a changed session behind a pooler, and returns True if it did (sessions/engines.py).
        replication: Last, wraps the commit to detect a cancelled wait for a standby (safeguards/replication.py).
    """

    def __init__(self, default: Callable[[Any], None]) -> None:
        self._default = default
        self.fence: Callable[[Any], None] | None = None
        self.pooler: Callable[[Any], bool] | None = None
        self.replication: Callable[[Any], AbstractContextManager[None]] | None = None

    def __call__(self, connection: Any) -> None:
        if self.fence is not None:
            self.fence(connection)
        if self.pooler is not None and self.pooler(connection):
            return

        if self.replication is None:
            self._default(connection)
        else:
            with self.replication(connection):
                self._default(connection)


class RollbackHooks:
    """Replaces `do_rollback`. Each hook receives the pooled connection, and returns True if nothing is left to do.

    Attributes:
        pooler: First, closes a changed session behind a pooler (sessions/engines.py).
        direct_inserts: Second, skips an idle psycopg connection or forgets its prepared statements (inserts/direct.py).
    """

    def __init__(self, default: Callable[[Any], None]) -> None:
        self._default = default
        self.pooler: Callable[[Any], bool] | None = None
        self.direct_inserts: Callable[[Any], bool] | None = None

    def __call__(self, connection: Any) -> None:
        if self.pooler is not None and self.pooler(connection):
            return
        if self.direct_inserts is not None and self.direct_inserts(connection):
            return
        self._default(connection)


def commit_hooks(dialect: Dialect) -> CommitHooks:
    """Return the commit hooks of a dialect, which other threads may be using already."""
    hooks = dialect.do_commit
    return hooks if isinstance(hooks, CommitHooks) else _install(dialect, "do_commit", CommitHooks)


def rollback_hooks(dialect: Dialect) -> RollbackHooks:
    """Return the rollback hooks of a dialect."""
    return _install(dialect, "do_rollback", RollbackHooks)


def wrap_method(target: Dialect | Pool, name: SingleOwnerMethod, wrapper: Callable[..., object]) -> None:
    """Replace a method on a new engine's dialect or pool. `wrapper` receives the original, and then its arguments."""
    setattr(target, name, partial(wrapper, getattr(target, name)))


def copy_for_savepoints(template: Dialect, get_driver: Callable[[], Any], *, is_async: bool) -> Dialect:
    """Return a dialect for the test harness, whose transactions are savepoints on one driver connection."""
    dialect: Any = copy.copy(template)
    dialect.is_async = is_async
    dialect.get_driver_connection = lambda _: get_driver()
    dialect.do_commit = lambda connection: connection.commit_savepoint()

    # Each `Connection` numbers its savepoints from 1, and on MySQL a savepoint replaces an older one of its name
    for name in ("do_savepoint", "do_release_savepoint", "do_rollback_to_savepoint"):
        setattr(dialect, name, _with_unique_name(getattr(dialect, name)))
    return cast("Dialect", dialect)


def _with_unique_name(method: Callable[[Any, str], None]) -> Callable[[Any, str], None]:
    return lambda connection, name: method(connection, f"{name}_{id(connection):x}")


def _install[H: ("CommitHooks", "RollbackHooks")](dialect: Dialect, name: str, hooks_class: type[H]) -> H:
    with _lock:
        method = getattr(dialect, name)
        hooks = method if isinstance(method, hooks_class) else hooks_class(method)
        setattr(dialect, name, hooks)
        return hooks
