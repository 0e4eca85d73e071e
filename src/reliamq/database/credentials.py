"""Gives each new connection the current URL of a database whose credentials change, as with IAM or Vault."""

from __future__ import annotations

from collections.abc import Callable

from sqlalchemy import URL

from reliamq.database.urls import read_url

__all__ = ["current_url", "has_provider", "provide_url"]

_providers: dict[str, Callable[[], str]] = {}


def provide_url(url: str, provider: Callable[[], str]) -> None:
    """Have `provider` called for each new connection to `url`, and connect to the URL that it returns.

    The provider may block.  It is never called in an event loop.
    """
    _providers[url] = provider


def has_provider(url: str) -> bool:
    """Return whether `provide_url` was called for this URL."""
    return url in _providers


def current_url(url: str, *, is_async: bool) -> URL:
    """Ask the provider for the URL to connect to now.

    Raises:
        ConnectionError: The provider failed.  That counts as an outage, like a database that cannot be reached.
    """
    try:
        current = _providers[url]()
    except Exception as error:
        raise ConnectionError(f"cannot get the credentials of the database: {type(error).__name__}: {error}") from error
    return read_url(current, is_async=is_async)
