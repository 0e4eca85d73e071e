"""The settings that all networked backends share, and their validation."""

from __future__ import annotations

import ssl
from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Annotated, Literal, Self, get_args

from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    SecretStr,
    ValidationError,
    ValidationInfo,
    field_validator,
)

from reliamq.parts._validators import accept_path
from reliamq.parts.connecting import contradictions, described
from reliamq.parts.credentials import PASSWORD_SETTINGS, CredentialSource, Provider, check_provider
from reliamq.parts.tls import reloading_ssl_context
from reliamq.spi.errors import ConfigurationError

__all__ = ["CheckedSettings", "CredentialSettings", "NetworkSettings", "ShareCount", "refuse_boolean_as_number"]


def _parse_digits(given: object) -> object:
    """Convert digits from a URL to an int, which pydantic does not do for a `Literal`."""
    return int(given) if isinstance(given, str) and given.isascii() and given.isdecimal() else given


ShareCount = Annotated[Literal[1, 2, 4, 8, 16, 32, 64], BeforeValidator(_parse_digits)]
"""The number of partitions. Each partition has one consumer per group at a time."""


def refuse_boolean_as_number(model: type[BaseModel], value: object, info: ValidationInfo) -> object:
    """Validate any field of a model. pydantic would read `true` as 1 and `false` as 0."""
    if isinstance(value, bool) and info.field_name is not None:
        annotation = model.model_fields[info.field_name].annotation
        types = {arg if isinstance(arg, type) else type(arg) for arg in (annotation, *get_args(annotation))}
        if bool not in types and types & {int, float}:
            raise ValueError("must be a number, not true or false")
    return value


class CheckedSettings(BaseModel):
    """The base class of a backend's settings. It rejects unknown names, and its errors show no values."""

    model_config = ConfigDict(extra="forbid", frozen=True, hide_input_in_errors=True)
    _refuse_boolean_as_number = field_validator("*", mode="before")(classmethod(refuse_boolean_as_number))

    def contradictions(self) -> Iterator[str]:
        """Yield an error message for each pair of conflicting settings."""
        yield from ()

    @classmethod
    def checked(cls, broker: str, url: str, values: Mapping[str, object]) -> Self:
        """Validate `values`, and return the settings.

        Args:
            broker: The name of the broker, for error messages.
            url: The URL without secrets, for error messages.
            values: The settings by name.

        Raises:
            ConfigurationError: A setting is invalid. The message names it, and shows no password.
        """
        try:
            settings = cls.model_validate(values)
        except ValidationError as error:
            faults = described(error.errors(include_input=False, include_url=False))
            raise ConfigurationError(f"{url}: settings of {broker}: {faults}") from error

        for fault in settings.contradictions():
            raise ConfigurationError(f"{url}: {fault}")
        return settings


class CredentialSettings(CheckedSettings):
    """The settings of a backend that gets its password anew for each connection. List it first among the bases.

    Attributes:
        password_file: A file that holds the password. It is read for each new connection.
        credentials: A function that returns the password or `Credentials` for each new connection, or its name as
            `module:function`.
    """

    password_file: str | None = Field(default=None, min_length=1)
    credentials: str | Provider | None = Field(default=None, repr=False)

    _accept_path = field_validator("password_file", mode="before")(accept_path)
    _check_provider = field_validator("credentials", mode="before")(check_provider)

    @cached_property
    def credential_source(self) -> CredentialSource | None:
        """The source that all connections with these settings share, or None if the password is fixed."""
        return CredentialSource.of(self.password_file, self.credentials)

    def contradictions(self) -> Iterator[str]:
        given = [name for name in PASSWORD_SETTINGS if getattr(self, name, None)]
        if len(given) > 1:
            yield f"'{given[0]}' and '{given[1]}' are both set; keep only one of them"
        yield from super().contradictions()


class NetworkSettings(CheckedSettings):
    """The addresses of a broker's servers, and how to connect to them.

    Attributes:
        servers: `host:port` of each server in the URL.
        username: The user name for authentication.
        password: The password for authentication.
        tls: Whether to use TLS.
        ca_file: The certificate authorities to trust. If None, those of the system are used.
        cert_file: The client certificate.
        key_file: The private key of the client certificate.
    """

    servers: tuple[str, ...]
    username: str | None = None
    password: SecretStr | None = None
    tls: bool = False
    ca_file: str | None = None
    cert_file: str | None = None
    key_file: str | None = None

    @property
    def url(self) -> str:
        """The URL without secrets and query parameters, for logs and errors."""
        raise NotImplementedError

    @property
    def connections_per_subscription(self) -> int:
        """How many connections a busy subscription opens for itself; 0 if subscriptions share their connections."""
        return 0

    def ssl_context(self) -> ssl.SSLContext | None:
        """Return the TLS context, or None without TLS. It reloads the files when they change.

        Raises:
            ConfigurationError: A certificate or a key cannot be used.
        """
        return self._reloading_context if self.tls else None

    @cached_property
    def _reloading_context(self) -> ssl.SSLContext:
        return reloading_ssl_context(self.url, ca_file=self.ca_file, cert_file=self.cert_file, key_file=self.key_file)

    def contradictions(self) -> Iterator[str]:
        yield from contradictions(self)
