"""Servers that go back in time. reliamq must report it, and the command in its report must recover the outbox."""

import time
from contextlib import ExitStack

from tests.support.load import RATE
from tests.system.chaos.faults.definition import BROKER, DATABASE, Expectation, fault

LOST_SECONDS = 8
DOWN_SECONDS = 2
BACKLOG_SECONDS = 4
"""Long enough for a message of every key, and too short for a worker to lose its partitions."""


@fault("broker-restore", "Restore: broker, from a snapshot", target=BROKER)
def broker_restore(scene):
    yield from _restore(scene, scene.broker, BROKER)


@fault("database-restore", "Restore: database alone, from a snapshot", target=DATABASE)
def database_restore(scene):
    yield from _restore(scene, scene.database, DATABASE)


def _restore(scene, cluster, server):
    with ExitStack() as stack:
        if scene.broker is scene.database:
            # The snapshot must have messages that are stored but not handled: the restore undoes their effects.
            for worker in scene.deployment.workers:
                stack.enter_context(worker.paused())
            time.sleep(BACKLOG_SECONDS)

        since = time.monotonic()
        cluster.snapshot()

    scene.note(f"snapshot of the {server}")
    time.sleep(LOST_SECONDS)

    if RATE:
        _kill_with_backlog(scene, cluster)
    else:
        cluster.kill()
    yield Expectation(DOWN_SECONDS)

    cluster.restore()
    scene.allow_loss(server, since)
    cluster.start()


def _kill_with_backlog(scene, cluster):
    """Without a backlog, a broker would lose only messages that have had their effect."""
    with ExitStack() as stack:
        for worker in scene.deployment.workers:
            stack.enter_context(worker.paused())
        time.sleep(BACKLOG_SECONDS)
        cluster.kill()


@fault("broker-wipe", "Wipe: all of the broker's data", target=BROKER)
def broker_wipe(scene):
    _kill_with_backlog(scene, scene.broker)
    if scene.broker.runs_in_application:
        scene.deployment.kill_application()
    yield Expectation(DOWN_SECONDS)

    scene.broker.wipe()
    scene.allow_loss(BROKER, since=0)
    scene.broker.start()

    if scene.broker.runs_in_application:
        scene.deployment.start_application()
        scene.restarted = True


@fault("database-async-failover", "Failover: database, lagging asynchronous standby", target=DATABASE)
def database_async_failover(scene):
    database = scene.database
    since = time.monotonic()

    with (
        database.asynchronous(),
        ExitStack() as failover,
        scene.network.partitioned([database.primary], [database.standby]),
    ):
        time.sleep(LOST_SECONDS)
        failover.enter_context(database.failed_over(database.primary))
        scene.allow_loss(DATABASE, since)
        yield Expectation(DOWN_SECONDS)
