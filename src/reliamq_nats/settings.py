"""Reads a NATS URL and the settings that go with it."""

from collections.abc import Mapping

from pydantic import Field, FilePath, SecretStr

from reliamq.logkit import LogSettings
from reliamq.parts.connecting import read_url, values_of
from reliamq.parts.settings import NetworkSettings


class NatsSettings(NetworkSettings, LogSettings):
    """The settings of NATS, besides those of every networked broker and of every broker that keeps logs.

    token, creds_file, nkey_file: other ways to sign in.  replicas: how many servers keep each new stream.
    max_bytes: the size at which a new topic rejects messages.  monitoring_port: where the audit reads ``/varz``.
    """

    token: SecretStr | None = None
    creds_file: FilePath | None = None
    nkey_file: FilePath | None = None
    replicas: int = Field(default=3, ge=1, le=5)
    max_bytes: int | None = Field(default=None, gt=0)
    monitoring_port: int | None = Field(default=None, gt=0, lt=65536)

    @property
    def url(self) -> str:
        return f"{'tls' if self.tls else 'nats'}://{','.join(self.servers)}"


def read_settings(url: str, section: Mapping[str, object]) -> NatsSettings:
    """Return the settings of a URL and of the configuration's section.  Raises ConfigurationError."""
    parts = read_url(url, default_port=4222)
    values = values_of(parts, section, {"tls": "write tls:// for an encrypted connection"})
    if parts.username and "password" not in values:  # NATS writes a token in the place of the user
        values["token"] = values.pop("username")
    values["tls"] = parts.scheme == "tls" or bool(values.keys() & {"ca_file", "cert_file", "key_file"})
    return NatsSettings.checked("NATS", parts.plain, values)
