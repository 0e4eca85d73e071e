"""Credential providers for databases whose credentials rotate, as with IAM or Vault."""

from __future__ import annotations

from collections.abc import Callable

from sqlalchemy import URL

from reliamq.database.urls import read_url

__all__ = ["current_url", "has_provider", "provide_url"]

_providers: dict[str, Callable[[], str]] = {}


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
