"""Reads and validates the RabbitMQ settings from a URL and the configuration, without connecting."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from pydantic import Field

from reliamq.parts._partitions import partitions_alias
from reliamq.parts.connecting import read_url, values_of
from reliamq.parts.settings import CredentialSettings, NetworkSettings, ShareCount

__all__ = ["SCHEMES", "RabbitmqSettings", "read_settings"]

SCHEMES = {"rabbitmq": False, "amqp": False, "rabbitmqs": True, "amqps": True}
"""The URL schemes, and whether each uses TLS."""
FORBIDDEN = {
    "publisher_confirms": "without publisher confirms, reliamq cannot know whether the broker stored a message",
    "mandatory": "without it, the broker silently drops unroutable messages",
    "delivery_mode": "transient messages are lost when the broker restarts",
    "durable": "transient queues and exchanges are lost when the broker restarts",
    "auto_ack": "it acknowledges messages on delivery, before they are handled",
    "no_ack": "it acknowledges messages on delivery, before they are handled",
    "queue_type": "only quorum queues are replicated",
    "auto_delete": "deleting a queue deletes its messages",
    "exclusive": "deleting a queue deletes its messages",
    "message_ttl": "it drops messages that have not been handled",
    "max_length": "it drops messages that have not been handled",
    "verify": "the broker's certificate is always verified; remove this setting",
    "server_name_indication": "the certificate must match the server's name; use the name in the certificate",
    "auth_mechanism": "reliamq authenticates with a user name and password; remove this setting",
    "channel_max": "reliamq opens as many channels as it needs; remove this setting",
    "connection_timeout": "use 'request_timeout_seconds', in seconds",
}
"""Settings that are rejected because they would weaken a guarantee or are not needed, each with the reason."""
ALIASES = {"heartbeat": "heartbeat_seconds", "cacertfile": "ca_file", "certfile": "cert_file", "keyfile": "key_file"}
"""The URL query parameters of RabbitMQ's documentation, and the settings that they stand for."""
DEFAULT_PORT = 5672
DEFAULT_TLS_PORT = 5671


class RabbitmqSettings(CredentialSettings, NetworkSettings):
    """Settings for a RabbitMQ cluster, from `[backends.rabbitmq]` or from the query of its URL.

    Attributes:
        servers: The `host:port` of each node. reliamq uses any node that responds.
        virtual_host: The virtual host, which is the path of the URL.
        lanes: The number of partitions of a new consumer group, which users set as `partitions`. Each is a quorum queue
            with a single active consumer. The topic option `partitions` overrides it.
        replicas: The initial number of members of each new quorum queue.
        prefetch: The most unacknowledged messages that a worker holds from one queue (C10).
        heartbeat_seconds: The AMQP heartbeat timeout. A connection that is silent for three times as long is dead.
        request_timeout_seconds: How long to wait for each reply from the broker.
        ack_timeout_seconds: The broker's `consumer_timeout`, after which it closes a channel with an unacknowledged
            delivery. reliamq has such messages redelivered before then.
        management_url: The `http(s)://host:port` of the management API, which the audit reads. The default is port
            15672 of each server, or 15671 with TLS.
        username: The user to authenticate as. Without it, both user name and password are `guest`.
        password: That user's password.
    """

    virtual_host: str = "/"
    lanes: ShareCount = 4
    replicas: int = Field(default=3, ge=1, le=9)
    prefetch: int = Field(default=500, ge=1, le=10_000)
    heartbeat_seconds: int = Field(default=10, ge=1, le=600)
    request_timeout_seconds: float = Field(default=10.0, gt=0, le=300)
    ack_timeout_seconds: float = Field(default=1800.0, ge=2, le=10 * 86_400)
    management_url: str | None = None

    _accept_partitions = partitions_alias("lanes")

    @property
    def url(self) -> str:
        """The URL without secrets and query parameters, for logs and errors."""
        host = "" if self.virtual_host == "/" else f"/{self.virtual_host}"
        return f"{'rabbitmqs' if self.tls else 'rabbitmq'}://{','.join(self.servers)}{host}"

    @property
    def management(self) -> list[str]:
        """The base URLs of the management API that the audit tries."""
        if self.management_url is not None:
            return [self.management_url.rstrip("/")]
        scheme, port = ("https", 15671) if self.tls else ("http", 15672)
        hosts = dict.fromkeys(server.rpartition(":")[0] for server in self.servers)
        return [f"{scheme}://{host}:{port}" for host in hosts]

    def contradictions(self) -> Iterator[str]:
        """Yield an error message for each invalid setting."""
        if self.replicas % 2 == 0:
            yield f"replicas {self.replicas} is even: it tolerates no more node failures than {self.replicas - 1}"
        if self.management_url and not self.management_url.startswith(("http://", "https://")):
            yield "'management_url' must start with http:// or https://"
        if self.management_url and "@" in self.management_url:
            yield "'management_url' must not contain credentials; those of the AMQP connection are used"
        if self.password_file and not self.username:
            yield "'password_file' is set and no user; write user@ or set 'username'"
        yield from super().contradictions()


def read_settings(url: str, section: Mapping[str, object]) -> RabbitmqSettings:
    """Read and validate the settings.

    Args:
        url: `rabbitmq://[user:password@]host[:port],host[:port]…[/virtual-host][?setting=value]`.
        section: The `[backends.rabbitmq]` settings. A setting in the URL overrides the same setting here.

    Raises:
        ConfigurationError: A setting is invalid. The error names it, and never shows a password.
    """
    secure = SCHEMES.get(url.partition("://")[0].lower(), False)
    parts = read_url(url, default_port=DEFAULT_TLS_PORT if secure else DEFAULT_PORT)
    values = {ALIASES.get(name, name): value for name, value in values_of(parts, section, FORBIDDEN).items()}
    if secure:
        values["tls"] = True
    if parts.path is not None:
        values["virtual_host"] = parts.path
    return RabbitmqSettings.checked("RabbitMQ", parts.plain, values)
