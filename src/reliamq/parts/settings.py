"""The settings that every networked backend has, and one way to check all of them."""

from __future__ import annotations

import ssl
from collections.abc import Iterator, Mapping
from typing import Annotated, Literal, Self, get_args

from pydantic import BaseModel, BeforeValidator, ConfigDict, SecretStr, ValidationError, ValidationInfo, field_validator

from reliamq.parts.connecting import contradictions, described, tls_context
from reliamq.spi.errors import ConfigurationError

__all__ = ["CheckedSettings", "NetworkSettings", "ShareCount", "refuse_boolean_as_number"]


def _number(given: object) -> object:
    """Turn digits from a URL into a number, which pydantic does not do for a `Literal`."""
    return int(given) if isinstance(given, str) and given.isascii() and given.isdecimal() else given


ShareCount = Annotated[Literal[1, 2, 4, 8, 16, 32, 64], BeforeValidator(_number)]
"""Into how many shares the messages of a group are divided; each has one worker at a time."""


def refuse_boolean_as_number(model: type[BaseModel], value: object, info: ValidationInfo) -> object:
    """Validate any field of a model. pydantic would read `true` as 1 and `false` as 0."""
    if isinstance(value, bool) and info.field_name is not None:
        annotation = model.model_fields[info.field_name].annotation
        types = {arg if isinstance(arg, type) else type(arg) for arg in (annotation, *get_args(annotation))}
        if bool not in types and types & {int, float}:
            raise ValueError("must be a number, not true or false")
    return value


class CheckedSettings(BaseModel):
    """Settings of a backend that refuse unknown names, and whose errors show no values."""

    model_config = ConfigDict(extra="forbid", frozen=True, hide_input_in_errors=True)
    _refuse_boolean_as_number = field_validator("*", mode="before")(classmethod(refuse_boolean_as_number))

    def contradictions(self) -> Iterator[str]:
        """Yield a sentence for each pair of settings that do not fit together."""
        yield from ()

    @classmethod
    def checked(cls, broker: str, url: str, values: Mapping[str, object]) -> Self:
        """Make settings from `values`.  Raises ConfigurationError that names what is wrong, and shows no password.

        broker: the name of the broker, for people.  url: the URL without secrets.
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
    """Where the servers of a broker are, and how to connect to them.

    servers: `host:port` of each server that the URL names.
    username, password: for signing in.
    tls: whether to encrypt.  ca_file: the authorities to trust; None: those of the system.  cert_file, key_file: the
        client's own certificate and its key.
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
        """Return the TLS context, or None without TLS.  Raises ConfigurationError for unusable certificates."""
        return tls_context(self) if self.tls else None

    def contradictions(self) -> Iterator[str]:
        yield from contradictions(self)
