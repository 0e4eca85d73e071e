"""Reads a NATS URL and the settings that go with it."""

import re
from collections.abc import Mapping
from dataclasses import replace

from pydantic import Field, FilePath, SecretStr

from reliamq.logkit import LogSettings
from reliamq.parts.connecting import BrokerUrl, read_url, values_of
from reliamq.parts.settings import NetworkSettings
from reliamq.spi import ConfigurationError

NEXT_URL = re.compile(r",\s*(?=(?:nats|tls)://)")


class NatsSettings(NetworkSettings, LogSettings):
    """The settings of NATS, besides those of every networked broker and of every broker that keeps logs.

    token, creds_file, nkey_file: other ways to sign in.  replicas: how many servers keep each new stream.
    max_bytes: the size at which a new topic rejects messages.  monitoring_port: where the audit reads `/varz`.
    domain: the JetStream domain, if it differs from that of the servers in the URL, as behind a leaf node.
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


def read_settings(url: str, section: Mapping[str, object]) -> NatsSettings:
    """Return the settings of a URL and of the configuration's section.  Raises ConfigurationError."""
    parts = _read_server_list(url)
    values = values_of(parts, section, {"tls": "write tls:// for an encrypted connection"})
    if parts.username and "password" not in values:  # NATS writes a token in the place of the user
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
