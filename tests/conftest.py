"""What every test may use."""

import gc
import os
import signal
import timeit
from collections.abc import Iterator
from statistics import median

import pytest
from hypothesis import HealthCheck, settings

from tests.support.selection import needs_server
from tests.support.servers.apicurio import Apicurio
from tests.support.servers.cluster import free_ports
from tests.support.servers.kafka import KafkaCluster, kafka_cluster
from tests.support.servers.mariadb import MariadbServer, run_mariadb
from tests.support.servers.nats import NatsCluster
from tests.support.servers.postgresql import PORTS, PostgresqlBroker, PostgresqlServer, postgresql_15, run_postgresql
from tests.support.servers.rabbitmq import RabbitmqCluster, rabbitmq_cluster
from tests.support.servers.redis import RedisServers, ValkeyServers
from tests.support.servers.seaweedfs import Seaweedfs, run_seaweedfs
from tests.system.soak.parts import PARTS, part_of

settings.register_profile("busy", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("busy")  # other processes may have most of the machine
LONGEST = ("kafka", "rabbitmq", "valkey", "redis", "nats", "postgresql", "prove")
SLOW_SECONDS = 0.06
"""For a million additions; 0.035 are usual."""


def pytest_configure() -> None:
    _isolate_cloud_clients()
    _accept_interrupts()


def _isolate_cloud_clients() -> None:
    """Keep cloud clients away from the developer's accounts and endpoints, and from metadata services."""
    for name in [name for name in os.environ if name.startswith(("AWS_", "AZURE_", "GOOGLE_"))]:
        del os.environ[name]
    os.environ.update(AWS_CONFIG_FILE=os.devnull, AWS_SHARED_CREDENTIALS_FILE=os.devnull)
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"


def _accept_interrupts() -> None:
    """Let tests interrupt their programs. A shell ignores SIGINT in background jobs, and children inherit that."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--soak-part", choices=PARTS, help="run only the tests of this part of `make soak`")


def pytest_xdist_auto_num_workers() -> int:
    """Five processes on however few cores, because many tests wait: for disks, kills and deadlines.

    Four where the processor is slow: five have it busy all the time there, and what waits has its turn too late.
    """
    additions = "for number in numbers: total += number", "total, numbers = 0, range(1_000_000)"
    return 4 if median(timeit.repeat(*additions, number=1, repeat=9)) > SLOW_SECONDS else 5


def pytest_itemcollected(item: pytest.Item) -> None:
    if needs_server(item):
        item.add_marker(pytest.mark.server)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Select the part of `make soak`. Then begin with the longest groups, because each runs in a single process."""
    if part := config.getoption("--soak-part"):
        config.hook.pytest_deselected(items=[item for item in items if part_of(item) != part])
        items[:] = [item for item in items if part_of(item) == part]

    def turn(item: pytest.Item) -> int:
        mark = item.get_closest_marker("xdist_group")
        return LONGEST.index(mark.args[0]) if mark and mark.args[0] in LONGEST else len(LONGEST)

    items.sort(key=turn)


def pytest_collection_finish() -> None:
    """Set all modules and tests apart: the garbage collector would go through them for half a second at a time."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="session", autouse=True)
def _temporary_root_for_nested_pytest(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Give the pytest processes that tests start their own root for temporary folders.

    Before it exits, pytest deletes the folders of earlier runs in its root. Those of this suite are large, so a test
    that waits for a nested pytest could time out.
    """
    os.environ["PYTEST_DEBUG_TEMPROOT"] = str(tmp_path_factory.mktemp("nested"))


@pytest.fixture(scope="session")
def anyio_backend() -> str:
    """The event loop that reliamq runs on."""
    return "asyncio"


@pytest.fixture
def _unhurried_history(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make startup and shutdown wait for the history rows, which they give up on after a few seconds under load."""
    for name in ("upkeep.STARTUP", "upkeep.SHUTDOWN", "buffer.SHUTDOWN"):
        monkeypatch.setattr(f"reliamq.history.recording.{name}_TIMEOUT_SECONDS", 60.0)


@pytest.fixture(scope="session")
def postgresql_server() -> Iterator[PostgresqlServer]:
    """One PostgreSQL server for the whole run, started when the first test asks for it."""
    with run_postgresql() as server:
        yield server


@pytest.fixture
def postgresql_url(postgresql_server: PostgresqlServer) -> Iterator[str]:
    """The SQLAlchemy URL of an empty database of a real PostgreSQL."""
    with postgresql_server.fresh_database() as url:
        yield url


@pytest.fixture(scope="session")
def postgresql_15_server() -> Iterator[PostgresqlServer]:
    """The same of an older version."""
    with run_postgresql(postgresql_15) as server:
        yield server


@pytest.fixture
def postgresql_15_url(postgresql_15_server: PostgresqlServer) -> Iterator[str]:
    """The URL of an empty database there."""
    with postgresql_15_server.fresh_database() as url:
        yield url


@pytest.fixture(scope="session")
def mariadb_server() -> Iterator[MariadbServer]:
    """One MariaDB server for the whole run, started when the first test asks for it."""
    with run_mariadb() as server:
        yield server


@pytest.fixture
def mariadb_url(mariadb_server: MariadbServer) -> Iterator[str]:
    """The SQLAlchemy URL of an empty database of a real MariaDB."""
    with mariadb_server.fresh_database() as url:
        yield url


@pytest.fixture(scope="session")
def kafka_servers() -> KafkaCluster:
    """Started once for the run."""
    return kafka_cluster()


@pytest.fixture
def kafka(kafka_servers: KafkaCluster, request: pytest.FixtureRequest) -> Iterator[KafkaCluster]:
    """The three-broker cluster.  A test that breaks it mends it; its tests share the xdist group ``kafka``."""
    _check_group("kafka", request)
    yield kafka_servers
    kafka_servers.clear()


@pytest.fixture
def whole(kafka: KafkaCluster) -> Iterator[KafkaCluster]:
    """The cluster, made whole again afterwards."""
    yield kafka
    kafka.start()


@pytest.fixture(scope="session")
def rabbitmq_servers() -> RabbitmqCluster:
    """Started once for the run."""
    return rabbitmq_cluster()


@pytest.fixture
def rabbitmq(rabbitmq_servers: RabbitmqCluster, request: pytest.FixtureRequest) -> Iterator[RabbitmqCluster]:
    """The three-node cluster.  A test that breaks it mends it; its tests share the xdist group ``rabbitmq``."""
    _check_group("rabbitmq", request)
    yield rabbitmq_servers
    rabbitmq_servers.clear()


@pytest.fixture
def whole_rabbitmq(rabbitmq: RabbitmqCluster) -> Iterator[RabbitmqCluster]:
    """The cluster, whole, and made so again afterwards."""
    rabbitmq.wait_until_whole()
    yield rabbitmq
    rabbitmq.start()
    rabbitmq.wait_until_whole()


@pytest.fixture(scope="session")
def redis_servers() -> RedisServers:
    """Started once for the run."""
    return RedisServers.shared()


@pytest.fixture
def redis(redis_servers: RedisServers, request: pytest.FixtureRequest) -> RedisServers:
    """The Redis servers.  A test that breaks one mends it; their tests share the xdist group ``redis``."""
    _check_group("redis", request)
    return redis_servers


@pytest.fixture
def whole_redis(redis: RedisServers) -> Iterator[RedisServers]:
    """The Redis servers, whole, and made so again afterwards."""
    redis.wait_until_whole()
    yield redis
    redis.start()
    redis.wait_until_whole()


@pytest.fixture(scope="session")
def valkey_servers() -> ValkeyServers:
    """Started once for the run."""
    return ValkeyServers.shared()


@pytest.fixture
def valkey(valkey_servers: ValkeyServers, request: pytest.FixtureRequest) -> ValkeyServers:
    """The Valkey servers.  A test that breaks one mends it; their tests share the xdist group ``valkey``."""
    _check_group("valkey", request)
    return valkey_servers


@pytest.fixture
def whole_valkey(valkey: ValkeyServers) -> Iterator[ValkeyServers]:
    """The Valkey servers, whole, and made so again afterwards."""
    valkey.wait_until_whole()
    yield valkey
    valkey.start()
    valkey.wait_until_whole()


@pytest.fixture(scope="session")
def nats_servers() -> NatsCluster:
    """Started once for the run."""
    return NatsCluster.shared()


@pytest.fixture
def nats(nats_servers: NatsCluster, request: pytest.FixtureRequest) -> NatsCluster:
    """The cluster of three.  A test that breaks it mends it; its tests share the xdist group ``nats``."""
    _check_group("nats", request)
    return nats_servers


@pytest.fixture(scope="session")
def postgresql_broker() -> Iterator[PostgresqlBroker]:
    """A server of its own, which waits for its disk as the audit requires."""
    with run_postgresql(port=free_ports(1, PORTS)[0], fsync="on") as server:
        yield PostgresqlBroker(server)


@pytest.fixture
def postgresql(postgresql_broker: PostgresqlBroker, request: pytest.FixtureRequest) -> PostgresqlBroker:
    """PostgreSQL as the broker.  A test that breaks it mends it; its tests share the xdist group ``postgresql``."""
    _check_group("postgresql", request)
    return postgresql_broker


@pytest.fixture(scope="session")
def apicurio() -> Apicurio:
    """The schema registry, which all test processes share."""
    return Apicurio.shared()


@pytest.fixture(scope="session")
def seaweedfs_server() -> Iterator[Seaweedfs]:
    """One S3 server for the whole run, started when the first test asks for it."""
    with run_seaweedfs() as server:
        yield server


@pytest.fixture
def seaweedfs(seaweedfs_server: Seaweedfs) -> Iterator[Seaweedfs]:
    """The S3 server, which a test may pause or kill. Each test process has its own, so share an xdist group."""
    yield seaweedfs_server
    seaweedfs_server.start()


def _check_group(name: str, request: pytest.FixtureRequest) -> None:
    groups = {mark.args for mark in request.node.iter_markers("xdist_group")}  # of two, xdist makes a third
    assert groups == {(name,)}, "another process may break the cluster under this test"


pytest_plugins = ["reliamq.testing.plugin"]
