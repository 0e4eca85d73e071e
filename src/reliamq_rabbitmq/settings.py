"""Reads the settings for RabbitMQ from a URL and the configuration, and checks them without connecting."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cached_property

from pydantic import Field

from reliamq.parts.connecting import read_url, values_of
from reliamq.parts.settings import NetworkSettings, ShareCount

__all__ = ["SCHEMES", "RabbitmqSettings", "read_settings"]

SCHEMES = {"rabbitmq": False, "amqp": False, "rabbitmqs": True, "amqps": True}
"""URL schemes, and whether each is encrypted."""
FORBIDDEN = {
    "publisher_confirms": "without them nobody knows what the broker has",
    "mandatory": "without it a message that no queue receives is dropped in silence",
    "delivery_mode": "what is not persistent is lost with its broker",
    "durable": "what is not durable is lost with its broker",
    "auto_ack": "it acknowledges what was handed out, not what was handled",
    "no_ack": "it acknowledges what was handed out, not what was handled",
    "queue_type": "only quorum queues are on more than one node",
    "auto_delete": "a queue that is deleted takes its messages along",
    "exclusive": "a queue that is deleted takes its messages along",
    "message_ttl": "it removes messages that nobody has handled",
    "max_length": "it removes messages that nobody has handled",
    "verify": "the broker's certificate is always verified; leave it out",
    "server_name_indication": "the certificate must have the server's name; name the server as its certificate does",
    "auth_mechanism": "reliamq signs in with user and password; leave it out",
    "channel_max": "reliamq opens as many channels as it needs; leave it out",
    "connection_timeout": "write 'request_timeout_seconds', in seconds",
}
"""Settings that are refused because they would weaken a promise or are not needed, and what the error says of each."""
ALIASES = {"heartbeat": "heartbeat_seconds", "cacertfile": "ca_file", "certfile": "cert_file", "keyfile": "key_file"}
"""The names that RabbitMQ's own documentation gives to settings in a URL."""
DEFAULT_PORT, DEFAULT_TLS_PORT = 5672, 5671


class RabbitmqSettings(NetworkSettings):
    """Settings for a RabbitMQ cluster, from its section of the configuration or from the query of its URL.

    servers: `host:port` of the cluster's nodes; reliamq uses any node that answers.
    virtual_host: the virtual host of RabbitMQ, which is the path of the URL.
    lanes: how many shares a new group gets.  Each share has its own queue, and one worker at a time.
    replicas: on how many nodes each new queue is stored.
    prefetch: how many unacknowledged messages of one queue a worker has at most (C10).
    heartbeat_seconds: a connection that is silent for three times as long is taken for dead.
    request_timeout_seconds: how long the broker may take for one answer.
    ack_timeout_seconds: the `consumer_timeout` of the broker.  If a message is not acknowledged for so long, the
        broker takes it back and closes the channel.  Before that, reliamq has it delivered again.
    management_url: `http(s)://host:port` of the management plugin, which an audit reads.  None: port 15672 of each
        server, or 15671 with TLS.
    username, password: for signing in.  Without a username both are `guest`, as in a new RabbitMQ.
    """

    virtual_host: str = "/"
    lanes: ShareCount = 4
    replicas: int = Field(default=3, ge=1, le=9)
    prefetch: int = Field(default=500, ge=1, le=10_000)
    heartbeat_seconds: int = Field(default=10, ge=1, le=600)
    request_timeout_seconds: float = Field(default=10.0, gt=0, le=300)
    ack_timeout_seconds: float = Field(default=1800.0, ge=2, le=10 * 86_400)
    management_url: str | None = None

    @property
    def connections_per_subscription(self) -> int:
        """The measured number, which does not depend on the number of queues."""
        return 2

    @property
    def url(self) -> str:
        """The URL without secrets and query parameters, for logs and errors."""
        host = "" if self.virtual_host == "/" else f"/{self.virtual_host}"
        return f"{'rabbitmqs' if self.tls else 'rabbitmq'}://{','.join(self.servers)}{host}"

    @cached_property
    def credentials(self) -> tuple[str, str]:
        """The user name and the password for signing in."""
        if self.username is None:
            return "guest", "guest"
        return self.username, self.password.get_secret_value() if self.password else ""

    @property
    def management(self) -> list[str]:
        """The URLs at which an audit asks the management plugin of RabbitMQ."""
        if self.management_url is not None:
            return [self.management_url.rstrip("/")]
        scheme, port = ("https", 15671) if self.tls else ("http", 15672)
        hosts = dict.fromkeys(server.rpartition(":")[0] for server in self.servers)
        return [f"{scheme}://{host}:{port}" for host in hosts]

    def contradictions(self) -> Iterator[str]:
        """Yield a sentence for each setting that makes no sense."""
        if self.replicas % 2 == 0:
            yield f"replicas {self.replicas} is even: it survives no more than {self.replicas - 1} would"
        if self.management_url and not self.management_url.startswith(("http://", "https://")):
            yield "'management_url' must start with http:// or https://"
        if self.management_url and "@" in self.management_url:
            yield "'management_url' must hold no password; the one of the connection is used"
        yield from super().contradictions()


def read_settings(url: str, section: Mapping[str, object]) -> RabbitmqSettings:
    """Read the settings in `rabbitmq://[user:password@]host[:port],host[:port]…[/virtual-host][?setting=value]`.

    section: the section of the configuration for RabbitMQ.  A setting in the URL overrides the same setting there.
    Raises ConfigurationError if a part is wrong; the error names this part, and shows no password.
    """
    secure = SCHEMES.get(url.partition("://")[0].lower(), False)
    parts = read_url(url, default_port=DEFAULT_TLS_PORT if secure else DEFAULT_PORT)
    values = {ALIASES.get(name, name): value for name, value in values_of(parts, section, FORBIDDEN).items()}
    if secure:
        values["tls"] = True
    if parts.path is not None:
        values["virtual_host"] = parts.path
    return RabbitmqSettings.checked("RabbitMQ", parts.plain, values)
