"""Kafka on 127.0.0.1: a cluster of three brokers on three racks, or a single node.

Each broker has five listeners:

- PLAIN has no security.
- PROXIED is the same, but advertises a port on which a test may put a proxy.
- SECURE has TLS with SASL.
- EXPIRING has TLS with SASL, also accepts tokens, and ends each session after a few seconds.
- MUTUAL requires a client certificate, and advertises a port on which a test must put a proxy.
"""

from __future__ import annotations

import asyncio
import base64
import json
import math
import subprocess
import time
import uuid
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import dataclass, fields
from functools import cached_property
from pathlib import Path
from typing import Any, ClassVar, Self

import trustme
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.errors import KafkaError
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from tests.support.installing import kafka_jars, program
from tests.support.servers.cluster import (
    PASSWORD,
    PORTS_FILE,
    USER,
    Cluster,
    certificate_with_key,
    free_ports,
    is_listening,
)
from tests.support.servers.kafka_cleanup import delete_all_data
from tests.support.servers.process import ServerProcess
from tests.support.timeouts import PROGRAM_TIMEOUT_SECONDS

__all__ = [
    "PASSWORD",
    "RESTRICTED",
    "RESTRICTED_USERS",
    "ROTATING",
    "SESSION_SECONDS",
    "USER",
    "KafkaCluster",
    "KafkaNode",
]

RESTRICTED = "restricted"
"""A user on the listener SECURE with only the permissions that a test grants."""
RESTRICTED_USERS = (RESTRICTED, "declarer", "relay", "worker")
"""All such users, for a test with several roles at once. All others are superusers."""
ROTATING = "rotating"
"""A superuser whose SCRAM password tests may set."""
SESSION_SECONDS = 6
"""How long a connection to the listener EXPIRING stays authenticated."""
TOKEN_CLAIMS = {"iss": "tests", "aud": "kafka", "sub": USER}
KEY_ID = "tests"
PORTS = range(20_000, 26_000)
JAVA_OPTIONS = ["-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]

PROPERTIES = """\
process.roles=broker,controller
node.id={number}
broker.rack=rack{number}
controller.quorum.voters={voters}
controller.listener.names=CONTROLLER
listeners=PLAIN://127.0.0.1:{plain},PROXIED://127.0.0.1:{behind},SECURE://127.0.0.1:{secure},\
EXPIRING://127.0.0.1:{expiring},MUTUAL://127.0.0.1:{behind_mutual},CONTROLLER://127.0.0.1:{controller}
advertised.listeners=PLAIN://127.0.0.1:{plain},PROXIED://127.0.0.1:{proxied},SECURE://127.0.0.1:{secure},\
EXPIRING://127.0.0.1:{expiring},MUTUAL://127.0.0.1:{mutual}
listener.security.protocol.map=PLAIN:PLAINTEXT,PROXIED:PLAINTEXT,CONTROLLER:PLAINTEXT,SECURE:SASL_SSL,\
EXPIRING:SASL_SSL,MUTUAL:SSL
inter.broker.listener.name=PLAIN
log.dirs={folder}/data
default.replication.factor={replicas}
min.insync.replicas={min_in_sync}
offsets.topic.replication.factor={replicas}
offsets.topic.num.partitions=6
transaction.state.log.replication.factor={replicas}
transaction.state.log.min.isr={min_in_sync}
unclean.leader.election.enable=false
auto.create.topics.enable=false
group.initial.rebalance.delay.ms=0
transaction.state.log.num.partitions=1
controller.quorum.append.linger.ms=1
log.cleaner.dedupe.buffer.size=4194304
log.segment.delete.delay.ms=5000
log.retention.check.interval.ms=5000
authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
super.users=User:ANONYMOUS;User:{user};User:{rotating}
sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-512
listener.name.secure.plain.sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \
user_{user}="{password}" {restricted};
listener.name.secure.scram-sha-512.sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required;
listener.name.secure.ssl.keystore.type=PEM
listener.name.secure.ssl.keystore.location={folder}/server.pem
listener.name.expiring.ssl.keystore.type=PEM
listener.name.expiring.ssl.keystore.location={folder}/server.pem
listener.name.expiring.sasl.enabled.mechanisms=OAUTHBEARER,SCRAM-SHA-512
listener.name.expiring.scram-sha-512.connections.max.reauth.ms={session_ms}
listener.name.expiring.scram-sha-512.sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required;
listener.name.expiring.oauthbearer.connections.max.reauth.ms={session_ms}
listener.name.expiring.oauthbearer.sasl.jaas.config=\
org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required;
listener.name.expiring.oauthbearer.sasl.server.callback.handler.class=\
org.apache.kafka.common.security.oauthbearer.OAuthBearerValidatorCallbackHandler
# The default validator of Kafka 4.1.0 accepts a token with any audience or expiry.
sasl.oauthbearer.jwt.validator.class=org.apache.kafka.common.security.oauthbearer.BrokerJwtValidator
sasl.oauthbearer.jwks.endpoint.url={jwks_url}
sasl.oauthbearer.expected.audience={claims[aud]}
sasl.oauthbearer.expected.issuer={claims[iss]}
listener.name.mutual.ssl.keystore.type=PEM
listener.name.mutual.ssl.keystore.location={folder}/server.pem
listener.name.mutual.ssl.truststore.type=PEM
listener.name.mutual.ssl.truststore.location={folder}/../authority.pem
listener.name.mutual.ssl.client.auth=required
ssl.principal.mapping.rules=RULE:^.*$/{user}/
"""
SINGLE_NODE_PROPERTIES = """\
offsets.topic.num.partitions=1
log.index.size.max.bytes=65536
num.network.threads=1
num.io.threads=4
group.coordinator.threads=1
group.coordinator.append.linger.ms=0
"""


@dataclass(frozen=True)
class Ports:
    """The ports of one broker.

    Clients connect directly to `plain`, `secure` and `expiring`. A proxy listens on `proxied` for the broker's
    port `behind`, and on `mutual` for `behind_mutual`.
    """

    plain: int
    proxied: int
    behind: int
    secure: int
    controller: int
    expiring: int
    mutual: int
    behind_mutual: int


class KafkaCluster(Cluster):
    """Three brokers on three racks.

    Attributes:
        brokers: The processes, in the order of their broker ids, which start at 1.
        ports: The ports of each broker.
    """

    name = "kafka"
    broker_count: ClassVar[int] = 3
    overrides: ClassVar[str] = ""

    def __init__(self, folder: Path, ports: list[Ports]) -> None:
        self.ports = ports
        java = program("java", "java")
        classpath = f"{kafka_jars()}/*"
        allow_jwks = f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={_jwks_url(folder)}"
        self.brokers = [
            ServerProcess(
                f"kafka {number}",
                folder / str(number),
                [java, *JAVA_OPTIONS, allow_jwks, "-cp", classpath, "kafka.Kafka", "server.properties"],
            )
            for number in range(1, len(ports) + 1)
        ]
        super().__init__(folder, self.brokers)

    @classmethod
    def of(cls, folder: Path) -> Self:
        return cls(folder, [Ports(**broker) for broker in json.loads((folder / PORTS_FILE).read_text())])

    @classmethod
    def prepare(cls, folder: Path) -> None:
        free = free_ports(len(fields(Ports)) * cls.broker_count, PORTS)
        ports = [Ports(*free[number :: cls.broker_count]) for number in range(cls.broker_count)]
        _configure(folder, ports, cls.overrides)
        (folder / PORTS_FILE).write_text(json.dumps([vars(broker) for broker in ports]))

    @property
    def addresses(self) -> list[str]:
        """`host:port` of each broker, without TLS."""
        return [f"127.0.0.1:{ports.plain}" for ports in self.ports]

    @property
    def url(self) -> str:
        return f"kafka://{','.join(self.addresses)}"

    @property
    def proxied_url(self) -> str:
        """The broker URL with the ports on which a test runs proxies."""
        return f"kafka://{','.join(f'127.0.0.1:{ports.proxied}' for ports in self.ports)}"

    @property
    def secure_addresses(self) -> list[str]:
        """`host:port` of each broker, with TLS and SASL."""
        return [f"127.0.0.1:{ports.secure}" for ports in self.ports]

    @property
    def expiring_addresses(self) -> list[str]:
        """`host:port` of each broker, with TLS, tokens and short sessions."""
        return [f"127.0.0.1:{ports.expiring}" for ports in self.ports]

    @property
    def mutual_addresses(self) -> list[str]:
        """`host:port` of the proxy that a test must run for each broker's listener with client certificates."""
        return [f"127.0.0.1:{ports.mutual}" for ports in self.ports]

    @cached_property
    def authority(self) -> trustme.CA:
        """The CA that issues certificates for the brokers and their clients."""
        return trustme.CA.from_pem(
            self.certificate_authority.read_bytes(), (self.folder / "authority.key").read_bytes()
        )

    def sign_token(self, seconds: float, **claims: str) -> str:
        """Return a new token that expires in `seconds`. The brokers accept it unless `claims` are wrong."""
        import jwt  # the benchmarks start this cluster without the test dependencies

        now = time.time()
        validity = {"iat": int(now + min(seconds, 0)), "exp": math.ceil(now + seconds)}
        payload = {**TOKEN_CLAIMS, **validity, "jti": str(uuid.uuid4()), **claims}
        return jwt.encode(payload, jwt.Key.load(self._signing_key, "RS256"), "RS256", headers={"kid": KEY_ID})

    @cached_property
    def _signing_key(self) -> Any:
        return serialization.load_pem_private_key((self.folder / "tokens.key").read_bytes(), password=None)

    def clear(self) -> None:
        """Delete all topics and consumer groups, including the data in reliamq's internal topics."""
        asyncio.run(delete_all_data(self.addresses))

    def _is_ready(self) -> bool:
        if not all(is_listening(ports.plain) for ports in self.ports):  # the client logs every refused connection
            return False
        return asyncio.run(self._count_live_brokers()) == len(self.brokers)

    def _is_replicated(self) -> bool:
        return asyncio.run(self._count_lagging_replicas()) == 0

    async def _count_live_brokers(self) -> int:
        try:
            async with self._admin() as admin:
                return len((await admin.describe_cluster())["brokers"])
        except KafkaError, OSError:
            return 0

    async def _count_lagging_replicas(self) -> int:
        """Return how many replicas are out of sync, or 1 if the cluster does not respond."""
        try:
            async with self._admin() as admin:
                topics = await admin.describe_topics()
        except KafkaError, OSError:
            return 1
        return sum(len(part["replicas"]) - len(part["isr"]) for topic in topics for part in topic["partitions"])

    @asynccontextmanager
    async def _admin(self) -> AsyncIterator[AIOKafkaAdminClient]:
        admin = AIOKafkaAdminClient(bootstrap_servers=self.addresses, request_timeout_ms=3000)
        try:
            await admin.start()
            yield admin
        finally:
            await admin.close()


class KafkaNode(KafkaCluster):
    """A single broker, with the same listeners."""

    name = "kafka-node"
    broker_count = 1
    overrides = SINGLE_NODE_PROPERTIES

    @property
    def options(self) -> dict[str, object]:
        return {"replication_factor": 1, "min_insync_replicas": 1}

    @property
    def durability(self) -> str:
        return "development"


def _configure(folder: Path, ports: list[Ports], overrides: str) -> None:
    """Write each broker's settings and certificate and format its storage."""
    authority = trustme.CA()
    voters = ",".join(f"{number}@127.0.0.1:{broker.controller}" for number, broker in enumerate(ports, 1))
    for number, broker in enumerate(ports, 1):
        home = folder / str(number)
        home.mkdir(parents=True)
        settings = PROPERTIES.format(
            number=number,
            voters=voters,
            replicas=len(ports),
            min_in_sync=min(2, len(ports)),
            folder=home,
            user=USER,
            restricted=" ".join(f'user_{name}="{PASSWORD}"' for name in RESTRICTED_USERS),
            rotating=ROTATING,
            password=PASSWORD,
            session_ms=SESSION_SECONDS * 1000,
            jwks_url=_jwks_url(folder),
            claims=TOKEN_CLAIMS,
            **vars(broker),
        )
        (home / "server.properties").write_text(settings + overrides)
        (home / "server.pem").write_bytes(certificate_with_key(authority))
    authority.cert_pem.write_to_path(folder / "authority.pem")
    authority.private_key_pem.write_to_path(folder / "authority.key")
    _write_token_keys(folder)

    storage_tool = [program("java", "java"), *JAVA_OPTIONS, "-cp", f"{kafka_jars()}/*"]
    with ThreadPoolExecutor() as pool:
        homes = [folder / str(number) for number in range(1, len(ports) + 1)]
        list(pool.map(lambda home: _format_storage(storage_tool, home), homes))


def _jwks_url(folder: Path) -> str:
    return (folder / "jwks.json").resolve().as_uri()


def _write_token_keys(folder: Path) -> None:
    """Write the key that signs tokens, and the JSON Web Key Set with which the brokers verify them."""
    key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    (folder / "tokens.key").write_bytes(pem)

    modulus = key.public_key().public_numbers().n.to_bytes(key.key_size // 8)
    encoded = base64.urlsafe_b64encode(modulus).decode().rstrip("=")
    public = {"kty": "RSA", "kid": KEY_ID, "use": "sig", "alg": "RS256", "n": encoded, "e": "AQAB"}
    (folder / "jwks.json").write_text(json.dumps({"keys": [public]}))


def _format_storage(storage_tool: list[str], home: Path) -> None:
    cluster = "cmVsaWFtcS10ZXN0cy0xMQ"  # any 16 bytes in base64
    scram = f"SCRAM-SHA-512=[name={USER},password={PASSWORD}]"
    subprocess.run(
        [*storage_tool, "kafka.tools.StorageTool", "format", "-t", cluster, "-S", scram, "-c", "server.properties"],
        cwd=home,
        check=True,
        timeout=PROGRAM_TIMEOUT_SECONDS,
        stdout=subprocess.DEVNULL,
    )
