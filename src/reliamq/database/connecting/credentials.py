"""Credentials of a database that rotate, as with IAM or Vault.

They come from the URL's parameter `password_file` or `credentials`, or from a provider that Django registers.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable

from sqlalchemy import URL

from reliamq.database.urls import parse_url, read_url, shown
from reliamq.parts.credentials import PASSWORD_SETTINGS, Credentials, CredentialSource, check_provider
from reliamq.spi import ConfigurationError

__all__ = ["current_url", "has_provider", "login_options", "provide_url", "source_of"]

_providers: dict[str, Callable[[], str]] = {}
_sources: dict[Hashable, CredentialSource] = {}


def source_of(text: str) -> CredentialSource | None:
    """Return the source that a URL names with `password_file` or `credentials`, or None.

    The engines of one user and server share a source. An engine that is opened during a rotation thus knows that the
    credentials have worked before.

    Raises:
        ConfigurationError: A parameter is invalid, or the URL supplies the password in several ways.
    """
    url = parse_url(text)
    password_file = url.query.get("password_file")
    function = url.query.get("credentials")
    if has_provider(text) or (password_file is None and function is None):
        return None

    given = [name for name in PASSWORD_SETTINGS if name in url.query or (name == "password" and url.password)]
    if len(given) > 1:
        raise ConfigurationError(f"{shown(url)}: '{given[0]}' and '{given[1]}' are both set; keep only one of them")
    if isinstance(password_file, tuple) or isinstance(function, tuple):
        raise ConfigurationError(f"{shown(url)}: '{given[0]}' is set more than once; keep only one value")
    try:
        check_provider(function)
    except ValueError as error:
        raise ConfigurationError(f"{shown(url)}: 'credentials' {error}") from error

    server = url.host, url.port, *(url.query.get(name) for name in ("host", "port", "unix_socket"))
    key = password_file, function, url.username, server
    return _sources.setdefault(key, CredentialSource(password_file=password_file, credentials=function))


def login_options(credentials: Credentials) -> dict[str, str]:
    """Return the connect arguments for these credentials, which all drivers name alike."""
    if credentials.user is None:
        return {"password": credentials.password}
    return {"user": credentials.user, "password": credentials.password}


def provide_url(url: str, provider: Callable[[], str]) -> None:
    """Register a provider that returns the current URL for each new connection to `url`.

    The provider may block. It is never called in an event loop.
    """
    _providers[url] = provider


def has_provider(url: str) -> bool:
    """Return whether `provide_url` was called for this URL."""
    return url in _providers


def current_url(url: str, *, is_async: bool) -> URL:
    """Return the current URL from the provider that is registered for `url`.

    Raises:
        ConnectionError: The provider failed. This counts as an outage, like an unreachable database.
    """
    try:
        current = _providers[url]()
    except Exception as error:
        raise ConnectionError(f"cannot get the credentials of the database: {type(error).__name__}: {error}") from error
    return read_url(current, is_async=is_async)
