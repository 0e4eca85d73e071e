"""The settings of the Kafka backend, and the parsing of its URLs."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from typing import Any, Literal

from pydantic import Field

from reliamq.parts.connecting import read_url, values_of
from reliamq.parts.settings import NetworkSettings
from reliamq.spi import WORKER_NUMBER, ConfigurationError

__all__ = ["KafkaSettings", "read_settings"]

FORBIDDEN = {  # client settings that would weaken a guarantee, with the reason
    "acks": "a confirmation requires every in-sync replica (acks=all)",
    "enable_idempotence": "without it, the client's own retries would duplicate and reorder messages",
    "enable_auto_commit": "it commits messages that were delivered but not handled",
    "auto_offset_reset": "groups start where they were declared; anything else skips messages",
    "isolation_level": "records of open or aborted transactions must not be delivered (read_committed)",
    "transactional_id": "reliamq does not use Kafka transactions",
    "retries": "the caller's deadline limits retries",
    "max_in_flight_requests_per_connection": "more than one would reorder messages",
}
DEFAULT_PORT = 9092


class KafkaSettings(NetworkSettings):
    """The settings of the Kafka backend, from its section of the configuration or the URL's query.

    Attributes:
        servers: The bootstrap servers, each as `host:port`.
        partitions: The number of partitions of a new topic, which limits how many workers of a group can consume it.
        partitioner: How keys map to partitions: `murmur2` as in the Java client and most others, or `crc32` as in
            librdkafka. All producers of a topic must use the same one, or two workers may handle one key at once.
        replication_factor: The number of replicas of a new topic.
        min_insync_replicas: How many replicas must be in sync to publish.
        request_timeout_seconds: How long a request may take before it is retried, possibly on another broker.
        session_timeout_seconds: How long a consumer that sends no heartbeats keeps its partitions.
        rebalance_timeout_seconds: In a rebalance, running handlers have 80 % of this time to finish before their
            partitions are reassigned.
        poll_interval_seconds: How long a consumer may go without polling before it loses its partitions. Slow handlers
            do not need a higher value, because reliamq keeps polling while they run.
        trim_interval_seconds: How often to delete old messages that every group has finished.
        instance_id: Enables static membership (KIP-345): a name that is unique to this process and survives restarts,
            so that the process gets its partitions back without a rebalance. With `reliamq run`, include `{worker}`,
            which each worker replaces with its number.
        username: The SASL user.
        password: The SASL password.
        mechanism: The SASL mechanism.
        tls: Whether to encrypt connections and verify the brokers' certificates.
        ca_file: The CA certificates to verify the brokers with, instead of the system's.
        cert_file: The client's certificate.
        key_file: The client's private key.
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
        """Return aiokafka's connection arguments. Raises `ConfigurationError` if a certificate cannot be read."""
        options: dict[str, Any] = {
            "bootstrap_servers": list(self.servers),
            "request_timeout_ms": int(self.request_timeout_seconds * 1000),
            "security_protocol": f"{'SASL_' if self.username else ''}{'SSL' if self.tls else 'PLAINTEXT'}",
        }
        if self.username is not None:
            options["sasl_mechanism"] = self.mechanism
            options["sasl_plain_username"] = self.username
            options["sasl_plain_password"] = self.password.get_secret_value() if self.password else ""
        if self.tls:
            options["ssl_context"] = self.ssl_context()
        return options

    def contradictions(self) -> Iterator[str]:
        """Yield an error message for each pair of conflicting settings."""
        min_in_sync = self.min_insync_replicas
        replicas = self.replication_factor
        if min_in_sync > replicas:
            yield (
                f"min_insync_replicas {min_in_sync} is more than replication_factor {replicas}, "
                "so nothing can be confirmed"
            )
        yield from super().contradictions()


def read_settings(url: str, section: Mapping[str, object]) -> KafkaSettings:
    """Parse `kafka://[user:password@]host[:port],host[:port]…[?setting=value]` or `kafkas://…`.

    Args:
        url: The URL. Its settings override those of `section`.
        section: The backend's section of the configuration.

    Raises:
        ConfigurationError: The URL or a setting is invalid. The message never contains a password.
    """
    parts = read_url(url, default_port=DEFAULT_PORT)
    if parts.path is not None:
        raise ConfigurationError(f"{parts.plain}: a Kafka URL has no path ('/{parts.path}'); name topics in the code")

    values = values_of(parts, section, FORBIDDEN)
    if parts.scheme == "kafkas":
        values["tls"] = True
    return KafkaSettings.checked("Kafka", parts.plain, values)
