"""The settings of Kafka, and how its URLs are read.  Nothing is connected here."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from typing import Any, Literal

from pydantic import Field

from reliamq.parts.connecting import read_url, values_of
from reliamq.parts.settings import NetworkSettings
from reliamq.spi import WORKER_NUMBER, ConfigurationError

__all__ = ["KafkaSettings", "read_settings"]

FORBIDDEN = {  # settings of the client that would weaken a promise, and why
    "acks": "a confirmation needs every in-sync replica (acks=all)",
    "enable_idempotence": "without it the client's own retries would double and reorder messages",
    "enable_auto_commit": "it commits messages that were delivered and not handled",
    "auto_offset_reset": "groups start where they were declared; anything else skips messages",
    "isolation_level": "what a transaction has not committed is no message (read_committed)",
    "transactional_id": "reliamq does not use Kafka's transactions",
    "retries": "retrying ends by the caller's deadline",
    "max_in_flight_requests_per_connection": "more than one would reorder",
}
DEFAULT_PORT = 9092


class KafkaSettings(NetworkSettings):
    """Settings of Kafka, from its section of the configuration or the URL's query.

    servers: `host:port` of some brokers.
    partitions: how many a new topic gets.  At most so many workers of a group can share the topic.
    partitioner: how a key's partition is computed: `murmur2` like Java's client and most others, or `crc32` like
        librdkafka.  All programs that write to a topic must use the same, or two workers handle one key at once.
    replication_factor: the replicas of a new topic.  min_insync_replicas: how many of them must be in sync to publish.
    request_timeout_seconds: how long one request may take before it is sent again, perhaps to another broker.
    session_timeout_seconds: how long a member that sends no sign of life keeps its partitions.
    rebalance_timeout_seconds: running handlers have 80 % of this time to finish before their partitions go to others.
    poll_interval_seconds: how long a member may fetch nothing before it loses its partitions.  Slow handlers need no
        higher value, because reliamq goes on fetching while they run.
    trim_interval_seconds: how often old messages that every group has finished are removed.
    instance_id: a name that only this process has, also after a restart.  It then gets its partitions back without a
        rebalance (KIP-345).  For `reliamq run`, write `{worker}` in the name: each worker puts its number there.
    username, password, mechanism: for signing in with SASL.
    tls: whether to encrypt, and to check the servers by `ca_file` or the system's authorities.  `cert_file` and
        `key_file` are the client's own certificate.
    """

    partitions: int = Field(default=12, ge=1, le=10_000)
    partitioner: Literal["murmur2", "crc32"] = "murmur2"
    replication_factor: int = Field(default=3, ge=1, le=100)
    min_insync_replicas: int = Field(default=2, ge=1, le=100)
    request_timeout_seconds: float = Field(default=10.0, gt=0, le=300)
    session_timeout_seconds: float = Field(default=10.0, ge=6, le=1800)
    rebalance_timeout_seconds: float = Field(default=30.0, ge=1, le=3600)
    poll_interval_seconds: float = Field(default=300.0, ge=5, le=86_400)
    trim_interval_seconds: float = Field(default=60.0, ge=0.1, le=86_400)
    instance_id: str | None = Field(default=None, min_length=1, max_length=200)
    mechanism: Literal["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"] = "SCRAM-SHA-512"

    @property
    def member_name(self) -> str | None:
        """The `instance_id` with this worker's number in place of `{worker}`; None if it is not set."""
        return self.instance_id and self.instance_id.replace("{worker}", os.environ.get(WORKER_NUMBER, "0"))

    @property
    def connections_per_subscription(self) -> int:
        """A consumer and an admin client on each broker, and one to the coordinator. The cluster may be larger."""
        return 2 * max(len(self.servers), self.replication_factor) + 1

    @property
    def url(self) -> str:
        """The URL of the cluster, without secrets."""
        return f"{'kafkas' if self.tls else 'kafka'}://{','.join(self.servers)}"

    def connection(self) -> dict[str, Any]:
        """Return the client's arguments for connecting.  Raises ConfigurationError if a certificate cannot be read."""
        wanted: dict[str, Any] = {
            "bootstrap_servers": list(self.servers),
            "request_timeout_ms": int(self.request_timeout_seconds * 1000),
            "security_protocol": f"{'SASL_' if self.username else ''}{'SSL' if self.tls else 'PLAINTEXT'}",
        }
        if self.username is not None:
            wanted["sasl_mechanism"] = self.mechanism
            wanted["sasl_plain_username"] = self.username
            wanted["sasl_plain_password"] = self.password.get_secret_value() if self.password else ""
        if self.tls:
            wanted["ssl_context"] = self.ssl_context()
        return wanted

    def contradictions(self) -> Iterator[str]:
        """Yield a sentence for each pair of settings that exclude one another."""
        least, replicas = self.min_insync_replicas, self.replication_factor
        if least > replicas:
            yield f"min_insync_replicas {least} is more than replication_factor {replicas}, so nothing can be confirmed"
        yield from super().contradictions()


def read_settings(url: str, section: Mapping[str, object]) -> KafkaSettings:
    """Return the settings for `kafka://[user:password@]host[:port],host[:port]…[?setting=value]` or `kafkas://…`.

    section: the backend's section of the configuration; settings in the URL override it.
    Raises ConfigurationError that says what is wrong, and never shows a password.
    """
    parts = read_url(url, default_port=DEFAULT_PORT)
    if parts.path is not None:
        raise ConfigurationError(f"{parts.plain}: '/{parts.path}' has no meaning there; topics are named in the code")
    values = values_of(parts, section, FORBIDDEN)
    if parts.scheme == "kafkas":
        values["tls"] = True
    return KafkaSettings.checked("Kafka", parts.plain, values)
