"""Parses a NATS URL and the backend's settings."""

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace

from pydantic import Field, FilePath, SecretStr

from reliamq.logkit import LogSettings
from reliamq.parts.connecting import BrokerUrl, read_url, values_of
from reliamq.parts.credentials import PASSWORD_SETTINGS, SOURCE_SETTINGS
from reliamq.parts.settings import CredentialSettings, NetworkSettings
from reliamq.spi import ConfigurationError

NEXT_URL = re.compile(r",\s*(?=(?:nats|tls)://)")


class NatsSettings(CredentialSettings, NetworkSettings, LogSettings):
    """The NATS settings, in addition to those of all networked and all log-based brokers.

    Attributes:
        token: An authentication token.
        creds_file: A credentials file with a user JWT and its NKey seed.
        nkey_file: A file with an NKey seed.
        replicas: The number of replicas of each new stream.
        max_bytes: The size at which a new topic's stream rejects messages.
        monitoring_port: The HTTP port on which the audit reads `/varz`.
        domain: The JetStream domain, if it differs from that of the servers in the URL, as behind a leaf node.
    """

    token: SecretStr | None = None
    creds_file: FilePath | None = None
    nkey_file: FilePath | None = None
    replicas: int = Field(default=3, ge=1, le=5)
    max_bytes: int | None = Field(default=None, gt=0)
    monitoring_port: int | None = Field(default=None, gt=0, lt=65536)
    domain: str | None = Field(default=None, pattern=r"^[^\s.*>]+$")

    @property
    def url(self) -> str:
        return f"{'tls' if self.tls else 'nats'}://{','.join(self.servers)}"

    def contradictions(self) -> Iterator[str]:
        changing = [name for name in SOURCE_SETTINGS if getattr(self, name)]
        others = [name for name in ("token", "creds_file", "nkey_file") if getattr(self, name)]
        if changing and others:
            yield f"'{changing[0]}' and '{others[0]}' are both set; keep only one of them"
        yield from super().contradictions()


def read_settings(url: str, section: Mapping[str, object]) -> NatsSettings:
    """Return the settings from a URL and from the backend's section of the configuration.

    Raises:
        ConfigurationError: The URL or a setting is invalid.
    """
    parts = _read_server_list(url)
    values = values_of(parts, section, {"tls": "write tls:// for an encrypted connection"})
    if parts.username and values.keys().isdisjoint(PASSWORD_SETTINGS):  # a user without a password is a token
        values["token"] = values.pop("username")

    values["tls"] = parts.scheme == "tls" or bool(values.keys() & {"ca_file", "cert_file", "key_file"})
    return NatsSettings.checked("NATS", parts.plain, values)


def _read_server_list(url: str) -> BrokerUrl:
    """Parse `nats://a,b`, or `nats://a,nats://b` as other NATS clients write it."""
    first, *others = [read_url(part, default_port=4222) for part in NEXT_URL.split(url)]
    if not others:
        return first

    servers = first.servers + tuple(server for other in others for server in other.servers)
    plain = f"{first.scheme}://{','.join(servers)}"
    if any(other.scheme != first.scheme for other in others):
        raise ConfigurationError(f"{plain}: all servers must have the same scheme, either nats:// or tls://")

    credentials = {(other.username, other.password) for other in others} - {(None, None)}
    if credentials - {(first.username, first.password)}:
        raise ConfigurationError(f"{plain}: all servers must have the same credentials; write them before the first")

    query = others[-1].query
    if any(part.query and part.query != query for part in (first, *others)):
        raise ConfigurationError(f"{plain}: settings apply to all servers; write them once, after the last server")

    return replace(first, servers=servers, query=query, plain=plain)
