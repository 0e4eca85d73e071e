"""Passwords and client certificates of brokers and of the lease store change under load."""

from __future__ import annotations

import os
import secrets
import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import anyio.to_thread
import pytest
import trustme

from reliamq import BrokerUnavailable, ConfigurationError, Credentials, Reliamq, Settings
from reliamq.backends import open_backend
from reliamq_rabbitmq.audit.management import ManagementClient, borrow_management, open_management
from reliamq_rabbitmq.settings import read_settings
from tests.support.broker_app import Order
from tests.support.jobs import runner_of
from tests.support.servers.cluster import certificate_with_key, free_ports
from tests.support.servers.nats import OwnNats, run_nats
from tests.support.servers.own_redis import PORTS, OwnServer
from tests.support.servers.process import ServerProcess
from tests.support.servers.rabbitmq import RabbitmqCluster
from tests.support.servers.redis import RedisServers
from tests.support.waiting import eventually
from tests.system.credentials.shop import NEW_PASSWORD, OLD_PASSWORD, Account, Shop, replace_file

pytestmark = pytest.mark.anyio
ON_REDIS = pytest.mark.xdist_group("redis")
Log = pytest.LogCaptureFixture


def as_user(url: str, user: str) -> str:
    """Replace the user and password of a URL with only a user."""
    return f"{url.partition('://')[0]}://{user}@{url.rpartition('@')[2]}"


async def open_app(broker: str, **settings: Any) -> None:
    app = Reliamq(Settings(broker=broker, **settings))
    app.topic(f"test-{secrets.token_hex(8)}", Order)
    async with app:
        pass


# --- Redis and Valkey ------------------------------------------------------------------------------------------------


@contextmanager
def redis_user(redis: RedisServers, servers: Sequence[ServerProcess]) -> Iterator[tuple[str, Account]]:
    name = f"user-{secrets.token_hex(8)}"

    def on_each(*command: str) -> None:
        for server in servers:
            with redis.client(server) as client:
                client.execute_command(*command)

    on_each("ACL", "SETUSER", name, "on", f">{OLD_PASSWORD}", "~*", "&*", "+@all")
    try:
        account = Account(
            set_password=lambda password: on_each("ACL", "SETUSER", name, "resetpass", f">{password}"),
            disconnect=lambda: on_each("CLIENT", "KILL", "USER", name),
        )
        yield name, account
    finally:
        on_each("ACL", "DELUSER", name)


def deployment(redis: RedisServers, kind: str) -> tuple[str, Sequence[ServerProcess]]:
    if kind == "sentinel":
        return redis.sentinel_url, [*redis.sentinel_pair, *redis.sentinels]
    if kind == "cluster":
        return redis.cluster_url, redis.cluster_nodes
    return redis.url, [redis.primary, redis.replica]


@pytest.fixture
def redis_or_valkey(request: pytest.FixtureRequest) -> RedisServers:
    servers: RedisServers = request.getfixturevalue(request.param)
    return servers


@pytest.mark.parametrize(
    ("redis_or_valkey", "kind"),
    [
        pytest.param("redis", "standalone", marks=ON_REDIS),
        pytest.param("redis", "sentinel", marks=[ON_REDIS, pytest.mark.soak]),
        pytest.param("redis", "cluster", marks=[ON_REDIS, pytest.mark.soak]),
        pytest.param("valkey", "standalone", marks=[pytest.mark.xdist_group("valkey"), pytest.mark.soak]),
    ],
    indirect=["redis_or_valkey"],
)
async def test_the_password_of_redis_rotates(
    redis_or_valkey: RedisServers, kind: str, password_file: Path, local_database: str, caplog: Log
) -> None:
    url, servers = deployment(redis_or_valkey, kind)
    with redis_user(redis_or_valkey, servers) as (name, account):
        broker = f"{as_user(url, name)}?password_file={password_file}&member_timeout_seconds=3"
        shop = Shop(broker=broker, database=local_database).handle_with("repeatable")

        await shop.rotate(account, password_file, caplog, reporter="reliamq.outbox")


@ON_REDIS
@pytest.mark.full
async def test_the_password_of_the_lease_store_rotates(
    redis: RedisServers, password_file: Path, local_broker: str, local_database: str, caplog: Log
) -> None:
    with redis_user(redis, [redis.primary, redis.replica]) as (name, account):

        async def read_credentials() -> Credentials:
            return Credentials(password_file.read_text().strip(), user=name)

        shop = Shop(
            broker=local_broker,
            database=local_database,
            leases=f"redis://{redis.url.rpartition('@')[2]}",
            backends={"redis": {"credentials": read_credentials}},
            worker={"lease": "2s"},
        ).handle_with("lease")

        await shop.rotate(account, password_file, caplog, reporter="reliamq.consuming")


@ON_REDIS
@pytest.mark.parametrize("kind", ["standalone", "sentinel", "cluster"])
@pytest.mark.full
async def test_credentials_that_have_never_worked_on_redis_stop_the_start(
    redis: RedisServers, kind: str, password_file: Path
) -> None:
    url, _ = deployment(redis, kind)
    # Only the data nodes reject a password for this user
    with redis_user(redis, redis.sentinels) as (name, _):
        broker = f"{as_user(url, name)}?password_file={password_file}"
        with pytest.raises(ConfigurationError, match="authentication failed with the credentials from 'password_file'"):
            await open_app(broker)

    password_file.unlink()
    with pytest.raises(ConfigurationError, match="the file cannot be read"):
        await open_app(broker)


@pytest.mark.full("redis")
async def test_a_client_certificate_is_renewed(tmp_path: Path, local_database: str, caplog: Log) -> None:
    authorities = {name: trustme.CA() for name in ("server", "old", "new")}
    for name, authority in authorities.items():
        authority.cert_pem.write_to_path(tmp_path / f"{name}-ca.pem")
    (tmp_path / "server.pem").write_bytes(certificate_with_key(authorities["server"]))

    old = authorities["old"].issue_cert("shop")
    new = authorities["new"].issue_cert("shop")
    certificate = replace_file(tmp_path / "client.crt", old.cert_chain_pems[0].bytes())
    key = replace_file(tmp_path / "client.key", old.private_key_pem.bytes())

    (port,) = free_ports(1, PORTS)
    server = OwnServer(
        tmp_path / "redis",
        "redis",
        f"tls-port {port}\ntls-cert-file ../server.pem\ntls-key-file ../server.pem\n"
        "tls-ca-cert-file ../old-ca.pem\ntls-auth-clients yes\n",
    )
    files = f"ca_file={tmp_path}/server-ca.pem&cert_file={certificate}&key_file={key}"
    shop = Shop(
        broker=f"rediss://127.0.0.1:{port}?{files}&member_timeout_seconds=3",
        database=local_database,
        durability="fsynced",
    ).handle_with("repeatable")

    async def reconnect() -> None:
        assert await anyio.to_thread.run_sync(server, "CLIENT", "KILL", "TYPE", "normal")
        await shop.progress()

    try:
        async with shop.under_load():
            replace_file(certificate, new.cert_chain_pems[0].bytes())
            await reconnect()
            assert caplog.text.count("TLS files have changed but cannot be loaded") == 1

            replace_file(key, new.private_key_pem.bytes())
            server("CONFIG SET", "tls-ca-cert-file", "../new-ca.pem")
            await reconnect()
    finally:
        server.process.kill()

    assert set(shop.failures.values()) == {0}


# --- RabbitMQ --------------------------------------------------------------------------------------------------------


@pytest.mark.xdist_group("rabbitmq")
@pytest.mark.full
async def test_the_password_of_rabbitmq_rotates(
    rabbitmq: RabbitmqCluster, password_file: Path, local_database: str, caplog: Log
) -> None:
    with rabbitmq.user() as name:

        def set_password(password: str) -> None:
            rabbitmq.evaluate(f'rabbit_auth_backend_internal:change_password(<<"{name}">>, <<"{password}">>, <<"t">>)')

        def disconnect() -> None:
            rabbitmq.evaluate(f'rabbit_networking:close_all_user_connections(<<"{name}">>, "rotation")')

        rabbitmq.evaluate(f'rabbit_auth_backend_internal:set_tags(<<"{name}">>, [monitoring], <<"t">>)')
        broker = f"{as_user(rabbitmq.url, name)}?password_file={password_file}&management_url={rabbitmq.management_url}"
        with pytest.raises(ConfigurationError, match="authentication failed"):
            await open_app(broker)

        set_password(OLD_PASSWORD)
        shop = Shop(broker=f"{broker}&partitions=1", database=local_database).handle_with("repeatable")
        await shop.rotate(Account(set_password, disconnect), password_file, caplog, reporter="reliamq.outbox")

        async with open_management(read_settings(broker, {})) as management:
            assert isinstance(management, ManagementClient)


@pytest.mark.full("system")
@pytest.mark.xdist_group("rabbitmq")
async def test_maintenance_jobs_send_the_new_password_to_the_management_api(
    rabbitmq: RabbitmqCluster, password_file: Path
) -> None:
    async def can_list_nodes() -> bool:
        async with borrow_management(settings) as management:
            return isinstance(management, ManagementClient) and bool(await management.nodes())

    with rabbitmq.user() as name:
        rabbitmq.evaluate(f'rabbit_auth_backend_internal:set_tags(<<"{name}">>, [monitoring], <<"t">>)')
        options = {"password_file": str(password_file), "management_url": rabbitmq.management_url}
        settings = read_settings(as_user(rabbitmq.url, name), options)

        async with runner_of(Reliamq()).sharing_connections():
            for password in (OLD_PASSWORD, "the next password"):
                rabbitmq.evaluate(
                    f'rabbit_auth_backend_internal:change_password(<<"{name}">>, <<"{password}">>, <<"t">>)'
                )
                replace_file(password_file, password)
                await eventually(can_list_nodes)


# --- NATS ------------------------------------------------------------------------------------------------------------


def nats_account(server: OwnNats, folder: Path) -> Account:
    configuration = folder / "nats" / "nats.conf"
    return Account(
        set_password=lambda password: replace_file(
            configuration, configuration.read_text().replace(OLD_PASSWORD, password)
        ),
        # A reload disconnects the clients whose password is no longer valid
        disconnect=lambda: os.kill(server.process.pid, signal.SIGHUP),
    )


@pytest.mark.full("nats")
@pytest.mark.parametrize(
    ("user", "authorization"),
    [
        pytest.param("shop@", f'user: shop, password: "{OLD_PASSWORD}"', id="password"),
        pytest.param("", f'token: "{OLD_PASSWORD}"', id="token", marks=pytest.mark.soak),
    ],
)
async def test_the_password_or_token_of_nats_rotates(
    user: str, authorization: str, tmp_path: Path, password_file: Path, local_database: str, caplog: Log
) -> None:
    with run_nats(tmp_path, f"authorization {{ {authorization} }}") as server:
        url = server.url.replace("://", f"://{user}") + f"&monitoring_port={server.monitoring}&member_timeout_seconds=3"
        with pytest.raises(ConfigurationError, match="authentication failed"):
            await open_app(url, backends={"nats": {"credentials": lambda: NEW_PASSWORD}})

        shop = Shop(broker=f"{url}&password_file={password_file}", database=local_database).handle_with("repeatable")
        await shop.rotate(nats_account(server, tmp_path), password_file, caplog, reporter="reliamq.outbox")


# --- without a server ------------------------------------------------------------------------------------------------

SCHEMES = [
    pytest.param(scheme, id=str(number)) for number, scheme in enumerate(["redis", "rabbitmq", "nats", "postgresql"])
]


@pytest.mark.parametrize("scheme", SCHEMES)
async def test_a_provider_that_fails_is_an_outage_of_the_broker(scheme: str) -> None:
    def fail() -> str:
        raise RuntimeError("the issuer is down")

    backend = open_backend(f"{scheme}://shop@127.0.0.1:1", {scheme: {"credentials": fail}})

    with pytest.raises(BrokerUnavailable, match="fail failed: RuntimeError: the issuer is down"):
        async with backend.storage() as storage:
            await storage.declare([])


@pytest.mark.parametrize("scheme", SCHEMES)
def test_only_one_setting_may_supply_the_password(scheme: str) -> None:
    with pytest.raises(ConfigurationError, match="'password' and 'password_file' are both set"):
        open_backend(f"{scheme}://shop:s3cret@127.0.0.1?password_file=a")
    with pytest.raises(ConfigurationError, match="'password_file' and 'credentials' are both set"):
        open_backend(f"{scheme}://shop@127.0.0.1?password_file=a&credentials=a:b")
    with pytest.raises(ConfigurationError, match="MODULE:FUNCTION") as raised:
        open_backend(f"{scheme}://shop@127.0.0.1?credentials=s3cret")
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize("scheme", SCHEMES)
async def test_the_url_overrides_the_section_so_that_brokers_of_one_kind_can_differ(scheme: str) -> None:
    sections = {scheme: {"credentials": "missing_module:password"}}
    open_backend(f"{scheme}://shop:s3cret@127.0.0.1:1", sections)
    backend = open_backend(f"{scheme}://shop@127.0.0.1:1?password_file=/missing/eu", sections)

    with pytest.raises(ConfigurationError, match="/missing/eu"):
        async with backend.storage() as storage:
            await storage.declare([])
