"""Silent partitions: packets are dropped, and neither side gets a reset."""

from contextlib import ExitStack

from tests.system.chaos.faults.definition import BROKER, DATABASE, Expectation, fault
from tests.system.chaos.faults.timing import paused_in_handler, paused_with_claim

LONG_PARTITION_SECONDS = 70


@fault("worker-broker", "Partition: worker from broker", target="worker")
def worker_from_broker(scene):
    with scene.network.partitioned([scene.worker], scene.broker.hosts):
        yield Expectation(progress=True, unready=[scene.worker], cause=BROKER)


@fault("worker-broker-inbound", "One-way: worker cannot hear broker", target="worker")
def broker_to_worker(scene):
    with scene.network.dropping(scene.broker.hosts, [scene.worker]):
        yield Expectation(progress=True, unready=[scene.worker], cause=BROKER)


@fault("worker-database", "Partition: worker from database, in a transaction", target="worker")
def worker_from_database(scene):
    with ExitStack() as stack:
        with paused_in_handler(scene):
            stack.enter_context(scene.network.partitioned([scene.worker], scene.database.hosts))
        yield Expectation(progress=True, unready=[scene.worker], cause=DATABASE)


@fault("worker-database-inbound", "One-way: worker cannot hear database, in a transaction", target="worker")
def database_to_worker(scene):
    """The server receives the COMMIT, but the worker never learns its outcome."""
    with ExitStack() as stack:
        with paused_in_handler(scene):
            stack.enter_context(scene.network.dropping(scene.database.hosts, [scene.worker]))
        yield Expectation(progress=True, unready=[scene.worker], cause=DATABASE)


@fault("relay-database", "Partition: relay from database, with a claim", target="relay")
def relay_from_database(scene):
    with ExitStack() as stack:
        with paused_with_claim(scene):
            stack.enter_context(scene.network.partitioned([scene.relay], scene.database.hosts))
        yield Expectation(progress=True, unready=[scene.relay], cause=DATABASE)


@fault("relay-broker", "Partition: relay from broker", target="relay")
def relay_from_broker(scene):
    with scene.network.partitioned([scene.relay], scene.broker.hosts):
        yield Expectation(progress=True, unready=[scene.relay], cause=BROKER)


@fault(
    "long-partition", f"Partition: a worker and a relay from everything, {LONG_PARTITION_SECONDS} s", target="several"
)
def long_partition(scene):
    isolated = [scene.worker, scene.relay]
    with scene.network.partitioned(isolated, [*scene.broker.hosts, *scene.database.hosts]):
        yield Expectation(LONG_PARTITION_SECONDS, progress=True, unready=isolated, cause=f"{BROKER}|{DATABASE}")


@fault("leader-followers", "Partition: broker leader from its followers", target=BROKER)
def leader_from_followers(scene):
    """Clients still reach both sides."""
    leader = scene.broker.leader()
    scene.note(f"{leader} is the leader")

    with scene.network.partitioned([leader], [host for host in scene.broker.hosts if host is not leader]):
        scene.allow_loss_by_guarantee("leader-followers")
        yield Expectation(progress=scene.broker.elects_leader)
    scene.broker.start()
