"""Servers that fail or restart."""

import time
from contextlib import ExitStack

from tests.system.chaos.clusters.base import DamagedData
from tests.system.chaos.faults.definition import BROKER, DATABASE, Expectation, fault

POWER_CUT_SECONDS = 5


@fault("broker-failover", "Failover: broker leader loses power", target=BROKER)
def broker_failover(scene):
    leader = scene.broker.leader()
    scene.note(f"{leader} is the leader")

    with scene.broker.failed_over(leader):
        scene.allow_loss_by_guarantee("broker-failover")
        if scene.broker.elects_leader:
            yield Expectation(progress=True)
        else:
            yield Expectation(unready=scene.services, cause=BROKER)


@fault("database-failover", "Failover: database, synchronous standby", target=DATABASE)
def database_failover(scene):
    with scene.database.failed_over(scene.database.primary):
        yield Expectation(unready=scene.services, cause=DATABASE)


@fault("unreplicated-commits", "Failover: database, after commits that the standby never got", target=DATABASE)
def unreplicated_commits(scene):
    """A crash makes waiting commits visible on the primary. A retry must not take them for durable."""
    database = scene.database
    with ExitStack() as failover, scene.network.partitioned([database.primary], [database.standby]):
        time.sleep(3)
        scene.note("the primary crashes and restarts, still without its standby")
        database.restart_after_crash()
        yield Expectation()

        failover.enter_context(database.failed_over(database.primary))


@fault("broker-power-cut", "Power cut: all broker hosts", target=BROKER)
def broker_power_cut(scene):
    if scene.broker.runs_in_application:
        scene.deployment.kill_application()

    with scene.broker.without_power():
        scene.allow_loss_by_guarantee("broker-power-cut")
        yield Expectation(POWER_CUT_SECONDS)

    if scene.broker.runs_in_application:
        scene.deployment.start_application()
        scene.restarted = True


@fault("database-power-cut", "Power cut: all database hosts", target=DATABASE)
def database_power_cut(scene):
    with scene.database.without_power():
        yield Expectation(POWER_CUT_SECONDS)


@fault("broker-disk-full", "Full disk: all broker hosts", target=BROKER)
def broker_disk_full(scene):
    try:
        with scene.broker.full_disks():
            yield Expectation(cause=BROKER)
            scene.allow_loss_by_guarantee("broker-disk-full")
    except DamagedData as damage:
        scene.note(f"OPERATOR wipes the broker: {damage}")
        scene.broker.kill()
        scene.broker.wipe()
        scene.allow_loss(BROKER, since=0)
        scene.broker.start()


@fault("database-disk-full", "Full disk: all database hosts", target=DATABASE)
def database_disk_full(scene):
    with scene.database.full_disks():
        yield Expectation(cause=DATABASE)


@fault("broker-rolling-restart", "Rolling restart: broker", target=BROKER)
def broker_rolling_restart(scene):
    scene.broker.rolling_restart()
    yield Expectation(seconds=0)


@fault("database-rolling-restart", "Rolling restart: database", target=DATABASE)
def database_rolling_restart(scene):
    scene.database.rolling_restart()
    yield Expectation(seconds=0)
