"""A Kafka cluster of three brokers on three racks, on 127.0.0.1.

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
import re
import subprocess
import time
import uuid
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, fields
from functools import cached_property
from pathlib import Path
from typing import Any, Self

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
from tests.support.servers.process import ServerProcess

__all__ = [
    "PASSWORD",
    "RESTRICTED",
    "ROTATING",
    "SESSION_SECONDS",
    "USER",
    "KafkaCluster",
    "kafka_cluster",
    "kafka_runs",
    "prepared_kafka",
    "stop_kafka",
]

RESTRICTED = "restricted"
"""A user on the secure listener who may do nothing but what a test permits; everybody else may do everything."""
ROTATING = "rotating"
"""A user who may do everything, and whose SCRAM password tests may set."""
SESSION_SECONDS = 6
"""How long a connection to the listener EXPIRING stays authenticated."""
TOKEN_CLAIMS = {"iss": "tests", "aud": "kafka", "sub": USER}
KEY_ID = "tests"
BROKERS = 3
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
default.replication.factor=3
min.insync.replicas=2
offsets.topic.replication.factor=3
offsets.topic.num.partitions=6
transaction.state.log.replication.factor=3
transaction.state.log.min.isr=2
unclean.leader.election.enable=false
auto.create.topics.enable=false
group.initial.rebalance.delay.ms=0
log.retention.check.interval.ms=5000
authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
super.users=User:ANONYMOUS;User:{user};User:{rotating}
sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-512
listener.name.secure.plain.sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \
user_{user}="{password}" user_{restricted}="{password}";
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


@dataclass(frozen=True)
class Ports:
    """The ports of one broker.

    Clients connect directly to ``plain``, ``secure`` and ``expiring``. A proxy listens on ``proxied`` for the broker's
    port ``behind``, and on ``mutual`` for ``behind_mutual``. The defaults let a cluster that was prepared without those
    listeners be stopped and replaced.
    """

    plain: int
    proxied: int
    behind: int
    secure: int
    controller: int
    expiring: int = 0
    mutual: int = 0
    behind_mutual: int = 0


class KafkaCluster(Cluster):
    """Handle of the cluster.  brokers: one server process each, numbered from 1 in their names."""

    name = "kafka"

    def __init__(self, folder: Path, ports: list[Ports]) -> None:
        self.ports = ports
        java, classpath = program("java", "java"), f"{kafka_jars()}/*"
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
        """The cluster that was prepared there."""
        return cls(folder, [Ports(**each) for each in json.loads((folder / PORTS_FILE).read_text())])

    @classmethod
    def prepare(cls, folder: Path) -> None:
        """Draw ports, write each broker's settings and certificate and format its storage."""
        free = free_ports(len(fields(Ports)) * BROKERS, PORTS)
        ports = [Ports(*free[number::BROKERS]) for number in range(BROKERS)]
        _format(folder, ports)
        (folder / PORTS_FILE).write_text(json.dumps([vars(each) for each in ports]))

    @property
    def addresses(self) -> list[str]:
        """``host:port`` of each broker, plain."""
        return [f"127.0.0.1:{ports.plain}" for ports in self.ports]

    @property
    def url(self) -> str:
        """reliamq's URL of it."""
        return f"kafka://{','.join(self.addresses)}"

    @property
    def proxied_url(self) -> str:
        """The same through the ports on which a test runs proxies."""
        return f"kafka://{','.join(f'127.0.0.1:{ports.proxied}' for ports in self.ports)}"

    @property
    def secure_addresses(self) -> list[str]:
        """``host:port`` of each broker, TLS with SASL."""
        return [f"127.0.0.1:{ports.secure}" for ports in self.ports]

    @property
    def expiring_addresses(self) -> list[str]:
        """``host:port`` of each broker, with TLS, tokens and short sessions."""
        assert self.ports[0].expiring, "the running cluster lacks this listener; run make servers-stop"
        return [f"127.0.0.1:{ports.expiring}" for ports in self.ports]

    @property
    def mutual_addresses(self) -> list[str]:
        """``host:port`` of the proxy that a test must run for each broker's listener with client certificates."""
        assert self.ports[0].mutual, "the running cluster lacks this listener; run make servers-stop"
        return [f"127.0.0.1:{ports.mutual}" for ports in self.ports]

    @cached_property
    def authority(self) -> trustme.CA:
        """The CA that issues certificates for the brokers and their clients."""
        return trustme.CA.from_pem(
            self.certificate_authority.read_bytes(), (self.folder / "authority.key").read_bytes()
        )

    def sign_token(self, seconds: float, **claims: str) -> str:
        """Return a new token that expires in ``seconds``. The brokers accept it unless ``claims`` are wrong."""
        import jwt  # the benchmarks start this cluster without the test dependencies

        now = time.time()
        validity = {"iat": int(now + min(seconds, 0)), "exp": math.ceil(now + seconds)}
        payload = {**TOKEN_CLAIMS, **validity, "jti": str(uuid.uuid4()), **claims}
        return jwt.encode(payload, self._signing_key, "RS256", headers={"kid": KEY_ID})

    @cached_property
    def _signing_key(self) -> Any:
        return serialization.load_pem_private_key((self.folder / "tokens.key").read_bytes(), password=None)

    def clear(self) -> None:
        """Delete the topics that tests have made: a broker that was killed takes every log apart when it starts again.

        What cannot be deleted just now stays.
        """
        with suppress(KafkaError, OSError):
            asyncio.run(self._clear())

    async def _clear(self) -> None:
        async with self._admin() as admin:
            topics = [topic for topic in await admin.list_topics() if not re.match(r"__|reliamq\.(?!again\.)", topic)]
            if topics:
                await admin.delete_topics(topics)

    def _is_ready(self) -> bool:
        if not all(is_listening(ports.plain) for ports in self.ports):  # the client complains about every refusal
            return False
        return asyncio.run(self._brokers_seen()) == len(self.brokers)

    def _is_replicated(self) -> bool:
        """Whether every replica is in sync."""
        return asyncio.run(self._replicas_behind()) == 0

    async def _brokers_seen(self) -> int:
        try:
            async with self._admin() as admin:
                return len((await admin.describe_cluster())["brokers"])
        except (KafkaError, OSError):
            return 0

    async def _replicas_behind(self) -> int:
        """How many are not in sync; more than none where nobody answers."""
        try:
            async with self._admin() as admin:
                topics = await admin.describe_topics()
        except (KafkaError, OSError):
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


kafka_cluster = KafkaCluster.shared
kafka_runs = KafkaCluster.runs
stop_kafka = KafkaCluster.stop_shared
prepared_kafka = KafkaCluster.prepared


def _format(folder: Path, ports: list[Ports]) -> None:
    """Write each broker's settings and certificate and format its storage."""
    authority = trustme.CA()
    voters = ",".join(f"{number}@127.0.0.1:{each.controller}" for number, each in enumerate(ports, 1))
    for number, each in enumerate(ports, 1):
        home = folder / str(number)
        home.mkdir(parents=True)
        settings = PROPERTIES.format(
            number=number,
            voters=voters,
            folder=home,
            user=USER,
            restricted=RESTRICTED,
            rotating=ROTATING,
            password=PASSWORD,
            session_ms=SESSION_SECONDS * 1000,
            jwks_url=_jwks_url(folder),
            claims=TOKEN_CLAIMS,
            **vars(each),
        )
        (home / "server.properties").write_text(settings)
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
        timeout=120,
        stdout=subprocess.DEVNULL,
    )
