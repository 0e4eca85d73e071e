"""Imports the libraries that the processes of `reliamq run` will need, before the supervisor forks them.

The application is not imported yet, so the environment and the settings files are the only hint. If the application
has other settings, each process imports what is missing.
"""

from __future__ import annotations

from contextlib import suppress
from importlib import import_module

from reliamq.spi import ConfigurationError

__all__ = ["preload_libraries"]

WORKER_MODULES = ("reliamq.cli.worker_process", "reliamq.consuming.restarts", "reliamq.durability.worker")
DATABASE_MODULES = ("reliamq.outbox.store", "reliamq.idempotency.inbox", "reliamq.stores.database")
RECONCILIATION_MODULES = ("reliamq.history.tracking.tracker", "reliamq.history.reconciliation.continuous.job")


def preload_libraries() -> None:
    """Import the worker, the configured backends and the database driver. This runs none of the application's code."""
    for name in WORKER_MODULES:
        import_module(name)

    from reliamq.backends import import_backend
    from reliamq.settings import Settings

    # The application may correct these settings. Otherwise, it reports the same error when it is loaded
    with suppress(ConfigurationError, ImportError):
        settings = Settings()
        for url in settings.broker_urls.values():
            import_backend(url)
        if settings.database is not None:
            _import_database_modules(settings.database, reconciles=bool(settings.reconcile.every))


def _import_database_modules(url: str, *, reconciles: bool) -> None:
    from reliamq.database.urls import read_url

    for name in DATABASE_MODULES + (RECONCILIATION_MODULES if reconciles else ()):
        import_module(name)
    read_url(url, is_async=True).get_dialect().import_dbapi()
