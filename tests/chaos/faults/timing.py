"""Starts a fault at the worst moment: while a process holds locks or a claim in the database."""

import time
from contextlib import ExitStack, contextmanager

from tests.chaos.infrastructure.commands import wait_for

_OPEN_TRANSACTION = """
    SELECT pid, xact_start FROM pg_stat_activity
    WHERE client_addr = %s::inet AND state = 'idle in transaction' AND backend_xid IS NOT NULL
"""
_CLAIMS = "SELECT bucket, owner, until FROM reliamq_outbox_lease WHERE until > extract(epoch FROM now())"


@contextmanager
def paused_in_transaction(scene, host):
    """Pause a host while it has uncommitted writes."""
    with _paused_while(scene, host, _OPEN_TRANSACTION, [host.address]):
        scene.note(f"{host} is paused inside a transaction")
        yield


@contextmanager
def paused_with_claim(scene):
    """Pause a relay while it holds a claim, and yield its host."""
    with scene.database.connect() as connection, ExitStack() as stack:

        def attempt():
            if not connection.execute(_CLAIMS).fetchall():
                return None

            # If the same claim outlasts this relay's pause, the other relay, which runs on, is not its owner.
            relay = scene.random.choice(scene.deployment.relays)
            return _keep_paused_if_unchanged(stack, relay, lambda: connection.execute(_CLAIMS).fetchall(), 1) and relay

        relay = wait_for(attempt, "a relay with a claim", interval=0.001)
        scene.note(f"{relay} is paused with a claim")
        yield relay


@contextmanager
def _paused_while(scene, host, query, parameters):
    with ExitStack() as stack:
        with scene.database.connect() as connection:

            def read():
                return connection.execute(query, parameters).fetchall()

            def attempt():
                return read() and _keep_paused_if_unchanged(stack, host, read, 0.05)

            wait_for(attempt, f"{host} to open a transaction", interval=0.001)
        yield


def _keep_paused_if_unchanged(stack, host, read, seconds):
    with ExitStack() as attempt:
        attempt.enter_context(host.paused())
        before = set(read())
        if not before:
            return False

        time.sleep(seconds)
        if not before & set(read()):
            return False

        stack.push(attempt.pop_all())
        return True
