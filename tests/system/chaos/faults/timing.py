"""Starts a fault at the worst moment: while a process has an open transaction.

A table lock stops the process at the right statement. The lock is released once the process is paused.
"""

import time
from contextlib import ExitStack, contextmanager

WAIT_SECONDS = 15
_BLOCKED = """
    SELECT 1 FROM pg_stat_activity
    WHERE client_addr = %s::inet AND wait_event_type = 'Lock' AND query LIKE '%%INSERT INTO%%'
"""


def paused_in_handler(scene):
    """Pause the worker after a handler has written its effect, and before the commit."""
    return _paused_at_insert(scene, scene.worker, "effects")


def paused_with_claim(scene):
    """Pause the relay after it has sent the rows of a claim, and before it has committed the result."""
    return _paused_at_insert(scene, scene.relay, "reliamq_outbox_sent")


@contextmanager
def paused_between_transactions(scene):
    """Pause the worker while it holds no lock in the database."""
    writing = "SELECT 1 FROM pg_stat_activity WHERE client_addr = %s::inet AND backend_xid IS NOT NULL"
    while True:
        with scene.worker.paused():
            time.sleep(0.1)
            with scene.database.connect() as connection:
                holds_locks = connection.execute(writing, [scene.worker.address]).fetchone()
            if not holds_locks:
                yield
                return
        time.sleep(0.1)


@contextmanager
def _paused_at_insert(scene, host, table):
    with ExitStack() as stack:
        with scene.database.connect() as locker, scene.database.connect() as observer, locker.transaction():
            locker.execute(f"LOCK TABLE {table} IN EXCLUSIVE MODE")
            is_blocked = _wait_until_blocked(observer, host)
            stack.enter_context(host.paused())

        time.sleep(0.2)  # the reply to the insert reaches the paused host
        scene.note(f"{host} is paused {'inside a transaction' if is_blocked else 'without work'}")
        yield


def _wait_until_blocked(connection, host):
    deadline = time.monotonic() + WAIT_SECONDS
    while time.monotonic() < deadline:
        if connection.execute(_BLOCKED, [host.address]).fetchone():
            return True
        time.sleep(0.05)
    return False
