"""Starts a fault at the worst moment: while a process has an open transaction or a claim.

A table lock stops a worker at the right statement. The lock is released once the process is paused.
"""

import random
import time
from contextlib import ExitStack, contextmanager

WAIT_SECONDS = 15
GATHER_SECONDS = 4
"""Long enough for a message of every key, so that the handlers of all drivers run into the lock."""
_LEASES = "SELECT owner, until FROM reliamq_outbox_lease WHERE owner IS NOT NULL AND until > extract(epoch FROM now())"
_BLOCKED = """
    SELECT 1 FROM pg_stat_activity
    WHERE client_addr = %s::inet AND wait_event_type = 'Lock' AND query LIKE '%%INSERT INTO%%'
"""


def paused_in_handler(scene):
    """Pause the worker after its handlers have written their effects, and before the commits."""
    return _paused_at_insert(scene, scene.worker, "effects")


@contextmanager
def paused_with_claim(scene):
    """Pause the relay again and again, until it is caught between leasing rows and settling them."""
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        with scene.relay.paused():
            has_claim = _has_frozen_lease(scene)
            if has_claim or time.monotonic() > deadline:
                scene.note(f"{scene.relay} is paused {'with a claim' if has_claim else 'without work'}")
                yield
                return
        time.sleep(random.uniform(0.02, 0.1))


def _has_frozen_lease(scene):
    """Return whether a lease stays unchanged for much longer than a running relay holds one."""
    with scene.database.connect() as connection:
        leases = set(connection.execute(_LEASES).fetchall())
        for _ in range(20):
            if not leases:
                break
            time.sleep(0.05)
            leases &= set(connection.execute(_LEASES).fetchall())
    return bool(leases)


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
            time.sleep(GATHER_SECONDS)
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
