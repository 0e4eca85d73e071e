"""Frozen processes, and wall clocks that jump."""

from contextlib import ExitStack

from tests.system.chaos.faults.definition import BROKER, DATABASE, Expectation, fault
from tests.system.chaos.faults.timing import paused_between_transactions, paused_in_handler, paused_with_claim

CLOCK_STEP_SECONDS = -600


@fault("pause-worker", "SIGSTOP: worker", target="worker")
def pause_worker(scene):
    with paused_between_transactions(scene):
        yield Expectation(progress=True)


@fault("pause-worker-in-transaction", "SIGSTOP: worker, in a transaction", target="worker")
def pause_worker_in_transaction(scene):
    with paused_in_handler(scene):
        yield Expectation(progress=True)


@fault("pause-relay", "SIGSTOP: relay, with a claim", target="relay")
def pause_relay(scene):
    with paused_with_claim(scene):
        yield Expectation(progress=True)


@fault("pause-broker", "SIGSTOP: broker leader", target=BROKER)
def pause_broker(scene):
    with scene.broker.leader().paused():
        if scene.broker.elects_leader:
            yield Expectation(progress=True)
        else:
            yield Expectation(unready=scene.services, cause=BROKER)
    scene.broker.start()


@fault("pause-database", "SIGSTOP: database", target=DATABASE)
def pause_database(scene):
    with scene.database.primary.paused():
        yield Expectation(unready=scene.services, cause=DATABASE)


@fault("worker-clock", "Clock jump: a worker and a relay", target="several")
def worker_clock(scene):
    yield from _clocks_jump([scene.worker, scene.relay])


@fault("database-clock", "Clock jump: database", target=DATABASE)
def database_clock(scene):
    yield from _clocks_jump(scene.database.hosts)


@fault("broker-clock", "Clock jump: broker", target=BROKER)
def broker_clock(scene):
    yield from _clocks_jump(scene.broker.hosts)


def _clocks_jump(hosts):
    """Step back by ten minutes, and forward again. Delayed messages wait meanwhile, as they should."""
    with ExitStack() as stack:
        for host in hosts:
            stack.enter_context(host.clock.shifted(CLOCK_STEP_SECONDS))
        yield Expectation(progress=True, timed_progress=False)
