"""The settings that all networked backends share, and their validation."""

from __future__ import annotations

import ssl
from collections.abc import Iterator, Mapping
from typing import Annotated, Literal, Self, get_args

from pydantic import BaseModel, BeforeValidator, ConfigDict, SecretStr, ValidationError, ValidationInfo, field_validator

from reliamq.parts.connecting import contradictions, described, tls_context
from reliamq.spi.errors import ConfigurationError

__all__ = ["CheckedSettings", "NetworkSettings", "ShareCount", "refuse_boolean_as_number"]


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
        """Return the TLS context, or None without TLS.

        Raises:
            ConfigurationError: A certificate or a key cannot be used.
        """
        return tls_context(self) if self.tls else None

    def contradictions(self) -> Iterator[str]:
        yield from contradictions(self)
