"""Tokens, passwords and certificates change under load, without a restart and without losing a message."""

from __future__ import annotations

import logging
import time
import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import anyio
import pytest
from aiokafka.protocol.metadata import MetadataRequest
from confluent_kafka.admin import AdminClient, ScramCredentialInfo, ScramMechanism, UserScramCredentialUpsertion

from reliamq import Credentials, Delivery, Reliamq, outbox
from reliamq.settings import Settings
from reliamq.spi import BrokerUnavailable, ConfigurationError
from reliamq_kafka.publisher import open_publisher
from reliamq_kafka.settings import KafkaSettings, read_settings
from reliamq_kafka.wire.admin import open_admin
from reliamq_kafka.wire.connections import open_connection
from tests.backends.kafka.issuer import CLIENT_SECRET, Issuer, run_issuer
from tests.support.broker_app import Order, running_worker
from tests.support.servers.kafka import PASSWORD, ROTATING, SESSION_SECONDS, USER, KafkaCluster
from tests.support.servers.proxy import Proxy
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.anyio,
    pytest.mark.xdist_group("kafka"),
    pytest.mark.full,
    pytest.mark.usefixtures("kafka_connections_closed"),
]
ACCOUNTS = 5


def url_of(kafka: KafkaCluster, addresses: list[str]) -> str:
    return f"kafkas://{','.join(addresses)}?ca_file={kafka.certificate_authority}"


def expiring(kafka: KafkaCluster, section: dict[str, object]) -> KafkaSettings:
    return read_settings(url_of(kafka, kafka.expiring_addresses), section)


@pytest.fixture
def issuer(kafka: KafkaCluster) -> Iterator[Issuer]:
    with run_issuer(kafka.sign_token) as running:
        yield running


class Load:
    """Sends orders through the outbox and a relay to a handler."""

    def __init__(self, url: str, section: dict[str, object], folder: Path) -> None:
        # With a long session, a slow machine does not add a rebalance, after which messages are delivered again.
        backends = {"kafka": {"partitions": 3, "session_timeout_seconds": 90, **section}}
        self.app = Reliamq(Settings(broker=url, database=f"sqlite:///{folder}/shop.db", backends=backends))
        self.orders = self.app.topic(f"rotation-{uuid.uuid4()}", Order, key=lambda order: order.account)
        self.added = 0
        self.handled: list[int] = []
        self.attempts: set[int] = set()

        @self.app.handler(self.orders, group="g", effects="repeatable")
        async def handle(order: Order, delivery: Delivery) -> None:
            self.handled.append(order.number)
            self.attempts.add(delivery.attempt)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Keep up the load during the block. Then check that each order was handled, in the order of its key."""
        stop_adding = anyio.Event()
        stop_relay = anyio.Event()
        async with self.app, running_worker(self.app), anyio.create_task_group() as relay:
            relay.start_soon(self.app.run_relay, stop_relay)
            async with anyio.create_task_group() as adding:
                adding.start_soon(self._add_orders, stop_adding)
                await self.progress()
                yield
                await self.progress()
                stop_adding.set()
            await eventually(lambda: len(set(self.handled)) == self.added)
            stop_relay.set()

        first_deliveries = dict.fromkeys(self.handled)  # a long outage can outlast the lease of a handled message
        for account in range(ACCOUNTS):
            handled = [number for number in first_deliveries if number % ACCOUNTS == account]
            assert handled == list(range(account, self.added, ACCOUNTS))
        assert self.attempts == {1}

    async def progress(self) -> None:
        """Wait until orders that do not exist yet have been handled, one of each key."""
        later = set(range(self.added + ACCOUNTS, self.added + 2 * ACCOUNTS))
        await eventually(lambda: later <= set(self.handled))

    async def assert_stalled(self) -> None:
        first_new = self.added + ACCOUNTS
        await anyio.sleep(2)
        assert max(self.handled) < first_new

    async def _add_orders(self, stop: anyio.Event) -> None:
        while not stop.is_set():
            async with self.app.transaction() as session:
                for account in range(ACCOUNTS):
                    outbox.add(session, self.orders, Order(number=self.added + account, account=str(account)))
            self.added += ACCOUNTS
            await anyio.sleep(0.1)


async def wait_for_error(caplog: pytest.LogCaptureFixture, *texts: str) -> None:
    """Wait until the backend itself has logged an error with all of these texts."""

    def is_logged() -> bool:
        errors = [
            text for name, level, text in caplog.record_tuples if (name, level) == ("reliamq.kafka", logging.ERROR)
        ]
        return any(all(text in error for text in texts) for error in errors)

    await eventually(is_logged)


# --- tokens -----------------------------------------------------------------------------------------------------------


async def test_tokens_are_renewed_also_across_an_outage_of_their_issuer(
    kafka: KafkaCluster, issuer: Issuer, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    issuer.lifetime = SESSION_SECONDS
    section = {**issuer.settings, "oauth_extensions": "logicalCluster=lkc-1"}
    load = Load(url_of(kafka, kafka.expiring_addresses), section, tmp_path)

    async with load.running():
        await eventually(lambda: len(issuer.tokens) >= 3)  # the first one has expired
        await load.progress()

        issuer.reply = 503, b"down for maintenance"
        await wait_for_error(caplog, f"the token issuer {issuer.url}", "HTTP 503")
        await anyio.sleep(1)  # a token's expiry is rounded up
        await load.assert_stalled()
        issuer.reply = None

    assert not any(secret in caplog.text for secret in (CLIENT_SECRET, *issuer.tokens))


@pytest.mark.soak
async def test_a_running_process_reports_a_rejected_token_and_gets_a_new_one(
    kafka: KafkaCluster, issuer: Issuer, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    issuer.lifetime = SESSION_SECONDS
    load = Load(url_of(kafka, kafka.expiring_addresses), issuer.settings, tmp_path)

    async with load.running():
        issuer.make_token = partial(kafka.sign_token, aud="another service")
        issuer.lifetime = 3600  # only its rejection can evict such a token from the cache
        await wait_for_error(caplog, "authentication failed with OAUTHBEARER: the broker rejected the token")
        issuer.make_token = kafka.sign_token


@pytest.mark.parametrize(
    ("seconds", "claims", "reason"),
    [
        (600, {"aud": "another service"}, "the broker rejected the token with .*invalid_token.*audience"),
        (-600, {}, "the broker rejected the token .* it has expired"),
        (-2, {}, "has expired"),  # within the broker's tolerance for clock skew
    ],
)
async def test_a_rejected_token_is_an_authentication_error_at_startup(
    kafka: KafkaCluster,
    seconds: float,
    claims: dict[str, str],
    reason: str,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.DEBUG)
    token = kafka.sign_token(seconds, **claims)
    file = tmp_path / "token"
    file.write_text(token)
    settings = expiring(kafka, {"mechanism": "OAUTHBEARER", "password_file": file})

    with pytest.raises(ConfigurationError, match=f"authentication failed with OAUTHBEARER: .*{reason}") as caught:
        async with open_publisher(settings):
            pass

    assert str(file) in str(caught.value)
    assert token.rpartition(".")[2] not in str(caught.value) + caplog.text


@pytest.mark.soak
async def test_a_connection_outlives_its_session(kafka: KafkaCluster) -> None:
    async def get_token() -> Credentials:
        return Credentials(kafka.sign_token(600), expires_at=time.time() + 600)

    async def use_twice(section: dict[str, object]) -> None:
        settings = expiring(kafka, section)
        options = {"security_protocol": "SSL", "ssl_context": settings.ssl_context()}
        connection = await open_connection(settings.login, "127.0.0.1", kafka.ports[0].expiring, **options)
        try:
            await anyio.sleep(SESSION_SECONDS + 0.2)
            assert (await connection.send(MetadataRequest([]))).brokers
        finally:
            await connection.close()

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(use_twice, {"mechanism": "OAUTHBEARER", "credentials": get_token})
        tasks.start_soon(use_twice, {"username": USER, "password": PASSWORD})


# --- passwords --------------------------------------------------------------------------------------------------------


def store_password(kafka: KafkaCluster, password: str) -> None:
    admin = AdminClient({"bootstrap.servers": ",".join(kafka.addresses), "log_level": 0})
    change = UserScramCredentialUpsertion(
        ROTATING, ScramCredentialInfo(ScramMechanism.SCRAM_SHA_512, 4096), password.encode()
    )
    admin.alter_user_scram_credentials([change])[ROTATING].result()


async def set_password(kafka: KafkaCluster) -> str:
    """Give the user a new password, and return it when all brokers accept it."""
    password = str(uuid.uuid4())
    await anyio.to_thread.run_sync(store_password, kafka, password)

    for address in kafka.expiring_addresses:
        settings = read_settings(url_of(kafka, [address]), {"username": ROTATING, "password": password})
        await eventually(partial(can_connect, settings))
    return password


async def can_connect(settings: KafkaSettings) -> bool:
    try:
        async with open_admin(settings):
            return True
    except BrokerUnavailable:
        return False


@pytest.mark.soak
async def test_a_scram_password_rotates(kafka: KafkaCluster, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    file = tmp_path / "password"
    file.write_text(await set_password(kafka))
    load = Load(url_of(kafka, kafka.expiring_addresses), {"username": ROTATING, "password_file": str(file)}, tmp_path)

    async with load.running():
        password = await set_password(kafka)
        await wait_for_error(caplog, f"authentication failed for user '{ROTATING}'", str(file))
        await anyio.sleep(SESSION_SECONDS)
        await load.assert_stalled()
        file.write_text(f"{password}\n")

    assert password not in caplog.text


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-512"])
async def test_each_new_connection_asks_for_its_credentials(kafka: KafkaCluster, mechanism: str) -> None:
    current = Credentials(PASSWORD, user=USER)
    section = {"mechanism": mechanism, "credentials": lambda: current}
    settings = read_settings(url_of(kafka, kafka.secure_addresses), section)

    async with open_admin(settings) as admin:
        assert len(await admin.brokers()) == 3

    current = Credentials(PASSWORD, user="unknown")
    with pytest.raises(BrokerUnavailable, match="authentication failed for user 'unknown'"):
        async with open_admin(settings):
            pass


# --- certificates -----------------------------------------------------------------------------------------------------


async def test_a_client_certificate_is_renewed_after_it_has_expired(kafka: KafkaCluster, tmp_path: Path) -> None:
    cert_file = tmp_path / "client.pem"
    key_file = tmp_path / "client.key"

    def install_certificate(lifetime: timedelta) -> None:
        issued = kafka.authority.issue_cert("shop", not_after=datetime.now(UTC) + lifetime)
        issued.cert_chain_pems[0].write_to_path(cert_file)
        issued.private_key_pem.write_to_path(key_file)

    # The first certificate must outlast the start, however long that takes. The second one expires.
    install_certificate(timedelta(days=1))
    section: dict[str, object] = {"cert_file": str(cert_file), "key_file": str(key_file)}
    load = Load(url_of(kafka, kafka.mutual_addresses), section, tmp_path)

    with ExitStack() as stack:
        proxies = [stack.enter_context(Proxy(ports.mutual, ports.behind_mutual)) for ports in kafka.ports]
        async with load.running():
            install_certificate(timedelta(seconds=1))
            await anyio.sleep(2)
            await load.progress()  # open connections outlive their certificate

            for proxy in proxies:
                proxy.cut()
            await load.assert_stalled()
            install_certificate(timedelta(days=1))
