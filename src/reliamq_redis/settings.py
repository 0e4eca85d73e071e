"""The settings of the Redis backend, which are read from the broker's URL and the configuration."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from enum import StrEnum

from pydantic import Field, SecretStr

from reliamq.parts._partitions import partitions_alias
from reliamq.parts.connecting import BrokerUrl, read_url, values_of
from reliamq.parts.settings import NetworkSettings, ShareCount
from reliamq.spi import ConfigurationError, Durability

__all__ = ["SCHEMES", "Deployment", "RedisSettings", "address_of", "read_settings"]


class Deployment(StrEnum):
    """The ways in which reliamq finds the servers that hold the data."""

    STANDALONE = "standalone"
    """One primary, at the address that the URL names."""
    SENTINEL = "sentinel"
    """The URL names Sentinels, and they say who the primary is."""
    CLUSTER = "cluster"
    """The URL names some nodes of a Cluster, and they say which node holds a key."""


FLAVOURS = ("redis", "valkey")
SCHEMES = {
    f"{flavour}{'s' if secure else ''}{'' if kind is Deployment.STANDALONE else f'+{kind}'}": (kind, secure)
    for flavour in FLAVOURS
    for secure in (False, True)
    for kind in Deployment
}
"""URL schemes, each with the deployment and whether the connection is encrypted."""
# Settings of clients that would weaken a promise of reliamq, each with the reason that the error gives
FORBIDDEN = {
    "maxlen": "it removes messages that nobody has handled",
    "minid": "it removes messages that nobody has handled",
    "noack": "it acknowledges messages before they are handled",
    **dict.fromkeys(("retry", "retry_on_timeout", "retry_on_error"), "the client would run a command a second time"),
    "decode_responses": "bodies are bytes",
    "read_from_replicas": "a replica may not have yet what the primary confirmed",
}
DEFAULT_PORT, DEFAULT_SENTINEL_PORT = 6379, 26379


class RedisSettings(NetworkSettings):
    """The settings of the Redis backend, from its section of the configuration or the query of the broker's URL.

    servers: `host:port` of the primary, of the Sentinels, or of some nodes of the Cluster.
    primary: the name by which the Sentinels know the primary, from the URL's path; None without Sentinels.
    database: the number of the database; always 0 in a Cluster.  Without Sentinels it is the URL's path.
    lanes: how many streams a new topic gets, and so how many workers of a group can share its messages.
    replicas: how many replicas must have a message before it is confirmed, if its topic is `replicated`.  They must
        have it on their disks if the server has the command `WAITAOF` (Redis 7.2, Valkey).
    prefetch: how many unfinished messages of a stream a worker has in memory at most (C10).
    member_timeout_seconds: a silent worker loses its streams to other workers after this time at the latest.
    request_timeout_seconds: how long a server may take for one answer.
    trim_interval_seconds: how often workers remove messages that every group has finished and whose retention is over.
    sentinel_username, sentinel_password: the user for the Sentinels, if it is not the same as for the servers.
    """

    deployment: Deployment
    primary: str | None = None
    database: int = Field(default=0, ge=0)
    lanes: ShareCount = 4
    replicas: int = Field(default=1, ge=0, le=10)
    prefetch: int = Field(default=1000, ge=1, le=10_000)
    member_timeout_seconds: float = Field(default=10.0, ge=1, le=600)
    request_timeout_seconds: float = Field(default=5.0, gt=0, le=300)
    trim_interval_seconds: float = Field(default=10.0, gt=0, le=86_400)
    sentinel_username: str | None = None
    sentinel_password: SecretStr | None = None

    _accept_partitions = partitions_alias("lanes")

    @property
    def connections_per_subscription(self) -> int:
        """A blocking read and a command on each stream."""
        return 2 * self.lanes

    @property
    def url(self) -> str:
        """The URL of the servers, without secrets and settings."""
        kind = "" if self.deployment is Deployment.STANDALONE else f"+{self.deployment}"
        place = f"/{self.primary}" if self.primary else f"/{self.database}" if self.database else ""
        return f"{'rediss' if self.tls else 'redis'}{kind}://{','.join(self.servers)}{place}"

    @property
    def addresses(self) -> list[tuple[str, int]]:
        """Hosts and ports of the servers that the URL names."""
        return [address_of(server) for server in self.servers]

    def for_sentinels(self) -> RedisSettings:
        """Return a copy of the settings with which a client can connect to a Sentinel as if it were a server."""
        known = (self.sentinel_username, self.sentinel_password)
        username, password = known if self.sentinel_password else (self.username, self.password)
        changed = {"deployment": Deployment.STANDALONE, "primary": None, "database": 0}
        return self.model_copy(update={**changed, "username": username, "password": password})

    def waits_for(self, durability: Durability) -> int | None:
        """Return how many replicas a write waits for.  0: only for the primary's disk; None: not even for that."""
        return {Durability.REPLICATED: self.replicas, Durability.FSYNCED: 0}.get(durability)

    def contradictions(self) -> Iterator[str]:
        """Yield a sentence for each pair of settings that exclude one another."""
        kind = self.deployment
        if kind is Deployment.STANDALONE and len(self.servers) > 1:
            yield "several servers are either Sentinels (redis+sentinel://) or nodes of a Cluster (redis+cluster://)"
        if kind is Deployment.SENTINEL and not self.primary:
            yield "say which primary the Sentinels watch: redis+sentinel://host:port/NAME"
        if kind is not Deployment.SENTINEL and self.primary:
            yield "'primary' is a name that Sentinels know; write redis+sentinel://"
        if kind is Deployment.CLUSTER and self.database:
            yield "a Cluster has one database; leave 'database' out"
        if self.sentinel_username and not self.sentinel_password:
            yield f"'sentinel_username' is '{self.sentinel_username}' and has no 'sentinel_password'"
        yield from super().contradictions()


def address_of(name: str) -> tuple[str, int]:
    """Return the host and the port of a server from a text such as `host:port`."""
    host, _, port = name.rpartition(":")
    return host.strip("[]"), int(port)


def read_settings(url: str, section: Mapping[str, object]) -> RedisSettings:
    """Read the settings from the broker's URL, and those that it lacks from `section`, this backend's configuration.

    url: `redis[s][+sentinel|+cluster]://[user:password@]host[:port],…[/PATH][?setting=value]`.
    PATH: the name by which the Sentinels know the primary, or the number of the database if there are no Sentinels.
    Raises ConfigurationError, which names what is wrong and never shows a password.
    """
    kind, secure = SCHEMES.get(url.partition("://")[0].lower(), (Deployment.STANDALONE, False))
    parts = read_url(url, default_port=DEFAULT_SENTINEL_PORT if kind is Deployment.SENTINEL else DEFAULT_PORT)
    values = values_of(parts, section, FORBIDDEN)
    values["deployment"] = kind
    if secure:
        values["tls"] = True
    values |= _place(kind, parts)
    if values.get("password") and not values.get("username"):
        values["username"] = "default"  # Redis gives a password without a user to this one
    return RedisSettings.checked("Redis", parts.plain, values)


def _place(kind: Deployment, parts: BrokerUrl) -> Mapping[str, object]:
    """Return the settings that the URL's path stands for: a database, or the name of a primary."""
    if parts.path is None:
        return {}
    if kind is Deployment.SENTINEL:
        return {"primary": parts.path}
    if kind is Deployment.CLUSTER:
        raise ConfigurationError(f"{parts.plain}: a Cluster has one database, so '/{parts.path}' has no meaning there")
    if not parts.path.isdecimal():
        raise ConfigurationError(f"{parts.plain}: '/{parts.path}' must be the number of a database")
    return {"database": int(parts.path)}
