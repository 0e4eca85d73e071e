"""The settings of the Kafka backend, and the parsing of its URLs."""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Any, Literal
from urllib.parse import urlsplit

from pydantic import Field, field_validator

from reliamq.parts.connecting import read_url, values_of
from reliamq.parts.credentials import CredentialSource
from reliamq.parts.settings import CredentialSettings, NetworkSettings
from reliamq.parts.tls import reloading_ssl_context
from reliamq.spi import WORKER_NUMBER, BrokerUnavailable, ConfigurationError
from reliamq_kafka.authentication.login import OAUTHBEARER, Login, Secret, secret_of

__all__ = ["MAX_PARTITIONS", "KafkaSettings", "read_settings"]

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
MAX_PARTITIONS = 10_000
ISSUER_SETTINGS = ("oauth_scope", "oauth_audience", "oauth_ca_file")
OAUTH_SETTINGS = ("oauth_token_url", "oauth_extensions", *ISSUER_SETTINGS)
EXTENSION = re.compile(r"(?!auth=)[A-Za-z]+=[\x20-\x7e]+")
"""A SASL extension as RFC 7628 allows it."""


class KafkaSettings(CredentialSettings, NetworkSettings):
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
        rebalance_timeout_seconds: How long a rebalance waits for a consumer to rejoin. While its group has a worker of
            version 0.4 or earlier, running handlers have 80 % of this time to finish.
        poll_interval_seconds: How long a consumer may go without polling before it loses its partitions. Slow handlers
            do not need a higher value, because reliamq keeps polling while they run.
        trim_interval_seconds: How often to delete old messages that every group has finished.
        instance_id: Enables static membership (KIP-345): a name that is unique to this process and survives restarts,
            so that the process gets its partitions back without a rebalance. With `reliamq run`, include `{worker}`,
            which each worker replaces with its number.
        compression: How publishers and relays compress record batches.
        username: The SASL user, or with `oauth_token_url` the client ID.
        password: The SASL password, or with `oauth_token_url` the client secret.
        password_file: A file with the password, the client secret or the token.
        credentials: A function that returns the password, the client secret or the token.
        mechanism: The SASL mechanism.
        oauth_token_url: The token endpoint of an OpenID Connect issuer, for the client credentials grant.
        oauth_scope: The scopes to request from the issuer, separated by spaces.
        oauth_audience: The `audience` to request from the issuer, which Auth0 requires.
        oauth_ca_file: The CA certificates to verify the issuer with, instead of the system's.
        oauth_extensions: The SASL extensions to send with each token, as a mapping or as `name=value,name=value`.
        tls: Whether to encrypt connections and verify the brokers' certificates.
        ca_file: The CA certificates to verify the brokers with, instead of the system's.
        cert_file: The client's certificate.
        key_file: The client's private key.
    """

    partitions: int = Field(default=12, ge=1, le=MAX_PARTITIONS)
    partitioner: Literal["murmur2", "crc32"] = "murmur2"
    replication_factor: int = Field(default=3, ge=1, le=100)
    min_insync_replicas: int = Field(default=2, ge=1, le=100)
    request_timeout_seconds: float = Field(default=10.0, gt=0, le=300)
    session_timeout_seconds: float = Field(default=10.0, ge=6, le=1800)
    rebalance_timeout_seconds: float = Field(default=30.0, ge=1, le=3600)
    poll_interval_seconds: float = Field(default=300.0, ge=5, le=86_400)
    trim_interval_seconds: float = Field(default=60.0, ge=0.1, le=86_400)
    instance_id: str | None = Field(default=None, min_length=1, max_length=200)
    compression: Literal["none", "gzip", "snappy", "lz4", "zstd"] = "none"
    mechanism: Literal["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER"] = "SCRAM-SHA-512"
    oauth_token_url: str | None = Field(default=None, repr=False)
    oauth_scope: str | None = Field(default=None, min_length=1)
    oauth_audience: str | None = Field(default=None, min_length=1)
    oauth_ca_file: str | None = Field(default=None, min_length=1)
    oauth_extensions: Mapping[str, str] | None = Field(default=None, repr=False)

    @field_validator("oauth_token_url")
    @classmethod
    def _check_token_url(cls, url: str | None) -> str | None:
        if url is not None and not _is_token_url(url):
            raise ValueError("must be an https:// URL without a user; http:// is accepted only for a loopback address")
        return url

    @field_validator("oauth_extensions", mode="before")
    @classmethod
    def _parse_extensions(cls, given: object) -> object:
        if not isinstance(given, str):
            return given
        pairs = [pair.partition("=") for pair in given.split(",")]
        return {name.strip(): value.strip() for name, _, value in pairs}

    @field_validator("oauth_extensions")
    @classmethod
    def _check_extensions(cls, extensions: Mapping[str, str] | None) -> Mapping[str, str] | None:
        for name, value in (extensions or {}).items():
            if "=" in name or not EXTENSION.fullmatch(f"{name}={value}"):
                raise ValueError("each needs a name of letters other than 'auth', and a value of printable ASCII")
        return extensions

    @property
    def member_name(self) -> str | None:
        """The `instance_id` with this worker's number in place of `{worker}`; None if it is not set."""
        return self.instance_id and self.instance_id.replace("{worker}", os.environ.get(WORKER_NUMBER, "0"))

    @property
    def connections_per_subscription(self) -> int:
        """A consumer's connections to each broker and to its coordinator. The cluster may be larger."""
        return max(len(self.servers), self.replication_factor) + 1

    @property
    def url(self) -> str:
        """The URL of the cluster, without secrets."""
        return f"{'kafkas' if self.tls else 'kafka'}://{','.join(self.servers)}"

    @property
    def uses_sasl(self) -> bool:
        """Whether connections authenticate with a password or a token."""
        return bool(self.username or self.password_file or self.credentials)

    @cached_property
    def login(self) -> Login | None:
        """The login that all connections with these settings share, or None without SASL.

        Raises:
            ConfigurationError: `oauth_ca_file` cannot be read.
        """
        if not self.uses_sasl:
            return None

        configured = Secret(self.username or "", self.password.get_secret_value() if self.password else "")
        source = self.credential_source
        if self.oauth_token_url is not None:
            source = self._token_source(self.oauth_token_url, configured)
        return Login(self.url, self.mechanism, configured, source, self.oauth_extensions or {})

    def _token_source(self, token_url: str, configured: Secret) -> CredentialSource:
        from reliamq_kafka.authentication.oidc import issuer_source  # httpx is slow to import

        def read_client() -> Secret:
            source = self.credential_source
            return configured if source is None else secret_of(source.get_blocking(), configured.user)

        try:
            context = reloading_ssl_context(self.url, ca_file=self.oauth_ca_file)
        except ConfigurationError as error:
            raise ConfigurationError(str(error).replace("'ca_file'", "'oauth_ca_file'")) from error
        return issuer_source(
            token_url, client=read_client, scope=self.oauth_scope, audience=self.oauth_audience, ssl_context=context
        )

    def unavailable(self, detail: str) -> BrokerUnavailable:
        """Return the error for a failed request. If connections cannot authenticate, it names that cause too."""
        problem = self.login.problem if self.login else None
        return BrokerUnavailable(self.url, f"{detail}; {problem}" if problem else detail)

    def connection(self) -> dict[str, Any]:
        """Return aiokafka's connection arguments, without SASL, which `wire.connections` performs instead.

        Raises:
            ConfigurationError: A certificate cannot be read.
        """
        options: dict[str, Any] = {
            "bootstrap_servers": list(self.servers),
            "request_timeout_ms": int(self.request_timeout_seconds * 1000),
            "security_protocol": "SSL" if self.tls else "PLAINTEXT",
        }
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
        yield from self._sasl_contradictions()
        yield from super().contradictions()

    def _sasl_contradictions(self) -> Iterator[str]:
        given = [name for name in OAUTH_SETTINGS if getattr(self, name) is not None]
        has_user = bool(self.username or self.credentials)  # the function may return one

        if self.mechanism != OAUTHBEARER:
            if given:
                yield f"'{given[0]}' is set and the mechanism is {self.mechanism}; set 'mechanism' to {OAUTHBEARER}"
            if self.password_file and not has_user:
                yield f"'password_file' is set and no user; set 'username', or for a token 'mechanism' to {OAUTHBEARER}"
        elif self.oauth_token_url is not None:
            if not has_user:
                yield "'oauth_token_url' requires the client ID as 'username', and the client secret as its password"
        elif self.username or self.password or any(name in given for name in ISSUER_SETTINGS):
            yield (
                f"with {OAUTHBEARER}, 'username', 'password', 'oauth_scope', 'oauth_audience' and 'oauth_ca_file' are "
                "for a token issuer; set 'oauth_token_url', or supply only a token, with 'password_file' or "
                "'credentials'"
            )
        elif not self.uses_sasl:
            yield f"{OAUTHBEARER} requires a token; set 'oauth_token_url', 'password_file' or 'credentials'"


def _is_token_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
        host = parts.hostname
        if not host or parts.port == 0 or "@" in parts.netloc or not url.isprintable() or " " in url:
            return False
        if parts.scheme == "http":
            return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
    return parts.scheme == "https"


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
