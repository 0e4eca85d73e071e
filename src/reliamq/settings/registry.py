"""The settings of the schema registry."""

from __future__ import annotations

import re
from datetime import timedelta
from typing import Self
from urllib.parse import urlsplit

from pydantic import Field, SecretStr, field_validator, model_validator

from reliamq.parts._validators import accept_path, strip_or_none
from reliamq.parts.credentials import PASSWORD_SETTINGS, Provider, check_provider
from reliamq.settings.durations import Duration
from reliamq.settings.section import Section

__all__ = ["RegistrySettings", "is_token"]

EXAMPLE_URL = "https://registry.example.com"
_TLS_FILES = ("ca_file", "cert_file", "key_file")
_TOKEN = re.compile(r"[!-~]+")


def is_token(text: str) -> bool:
    """Return whether the text can be sent as a bearer token in an HTTP header."""
    return _TOKEN.fullmatch(text) is not None


class RegistrySettings(Section):
    """The connection to a schema registry with Confluent's API. Only topics with a registry's serializer use it.

    Attributes:
        url: The base URL of the API, such as `https://registry.example.com`.
        username: The user name or API key for basic authentication.
        password: The password or API secret for basic authentication.
        token: A bearer token, as an alternative to basic authentication.
        password_file: A file that holds the password, or the token if `username` is not set. It is read for each
            request.
        credentials: A function that returns the password, the token or `Credentials`, or its name as `module:function`.
        ca_file: The certificate authorities to trust. If None, those of the system are used.
        cert_file: The client certificate.
        key_file: The private key of the client certificate, unless `cert_file` contains it.
        timeout: The time limit of each request.
    """

    url: str | None = None
    username: str | None = None
    password: SecretStr | None = None
    token: SecretStr | None = None
    password_file: str | None = Field(default=None, min_length=1)
    credentials: str | Provider | None = Field(default=None, repr=False)
    ca_file: str | None = None
    cert_file: str | None = None
    key_file: str | None = None
    timeout: Duration = Field(default=timedelta(seconds=10), gt=timedelta(0), le=timedelta(hours=1))

    @property
    def tls(self) -> bool:
        """Whether the connection is encrypted."""
        return (self.url or "").lower().startswith("https://")

    _strip_whitespace = field_validator("url", "username", "password", "token", mode="before")(strip_or_none)
    _accept_path = field_validator("password_file", *_TLS_FILES, mode="before")(accept_path)
    _check_provider = field_validator("credentials", mode="before")(check_provider)

    @field_validator("url")
    @classmethod
    def _check_url(cls, value: str | None) -> str | None:
        if value is None:
            return None
        if "@" in value:
            raise ValueError("must not contain credentials; set registry.username and registry.password instead")
        if "," in value:
            raise ValueError("must be a single URL; put a load balancer in front of several servers")
        if not _is_base_url(value):
            raise ValueError(f"must be an http or https URL without a query, such as {EXAMPLE_URL}")
        return value.rstrip("/")

    @field_validator("token")
    @classmethod
    def _check_token(cls, value: SecretStr | None) -> SecretStr | None:
        if value is not None and not is_token(value.get_secret_value()):
            raise ValueError("must be ASCII without spaces; leave out the word 'Bearer'")
        return value

    @model_validator(mode="after")
    def _check_authentication(self) -> Self:
        secrets = [name for name in (*PASSWORD_SETTINGS, "token") if getattr(self, name)]
        if len(secrets) > 1:
            raise ValueError(f"has both {secrets[0]} and {secrets[1]}; keep only one of them")
        if self.token and self.username:
            raise ValueError("has both a token and a user; set either token, or username and password")
        if self.password and not self.username:
            raise ValueError("has a password but no username; set username, or use token for a bearer token")
        if self.username and not secrets:
            raise ValueError("has a username but no password; set password, password_file or credentials")
        return self

    @model_validator(mode="after")
    def _check_tls(self) -> Self:
        files = [name for name in _TLS_FILES if getattr(self, name)]
        if files and self.url is not None and not self.tls:
            raise ValueError(f"has {files[0]}, but its connection is not encrypted; use an https URL")
        if self.key_file and not self.cert_file:
            raise ValueError("has key_file but no cert_file; a client key requires its certificate")
        return self


def _is_base_url(url: str) -> bool:
    if re.search(r"[\s?#]", url) or not url.isprintable():
        return False

    try:
        parts = urlsplit(url)
        return parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:  # the port is not a number, or an IPv6 address is malformed
        return False
