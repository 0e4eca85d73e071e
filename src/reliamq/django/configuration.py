"""Reads the dict `RELIAMQ` in Django's settings: `alias`, `modules`, and any setting of reliamq."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from django.conf import settings as django_settings
from django.db import DEFAULT_DB_ALIAS, connections

from reliamq.django.database_url import database_url
from reliamq.settings import Settings, load_settings, masked
from reliamq.spi import ConfigurationError
from reliamq.spi.arguments import need

__all__ = ["Configuration", "hide_passwords", "read_configuration"]

MODULES = ("topics", "handlers")


@dataclass(frozen=True, slots=True)
class Configuration:
    """Holds the values that a project has set.

    alias: the entry of `DATABASES` that has reliamq's tables.
    modules: the modules that are imported from each installed app, because they declare topics and handlers.
    """

    alias: str
    modules: tuple[str, ...]
    settings: Settings


def read_configuration() -> Configuration:
    """Read `RELIAMQ`.  What it leaves out comes from the environment and from files, as in any application.

    Raises ConfigurationError that names the wrong setting.
    """
    values = _values()
    alias, modules = values.pop("alias", DEFAULT_DB_ALIAS), values.pop("modules", MODULES)
    aliases = list(connections)
    need(alias in aliases, "RELIAMQ['alias']", f"one of DATABASES, {aliases}", alias)
    need(isinstance(modules, list | tuple), "RELIAMQ['modules']", f"a list of names, such as {list(MODULES)}", modules)
    settings = load_settings(**values, database=database_url(connections[alias]))
    _check_schema(settings.tables.schema, connections[alias].vendor)
    return Configuration(alias, tuple(modules), settings)


def hide_passwords() -> None:
    """Keep the passwords in the URLs of `RELIAMQ` out of Django's error reports, which hide settings only by name."""
    django_settings.RELIAMQ = _with_masked_urls(_values())


def _with_masked_urls(value: object) -> object:
    if isinstance(value, Mapping):
        return {name: _with_masked_urls(one) for name, one in value.items()}
    return _MaskedUrl(value) if isinstance(value, str) and "://" in value else value


class _MaskedUrl(str):
    """Is the whole URL, but error reports show its `repr`, which has no secrets."""

    __slots__ = ()

    def __repr__(self) -> str:
        return repr(masked(str(self)))


def _check_schema(schema: str | None, vendor: str) -> None:
    if schema is not None and vendor == "mysql":
        raise ConfigurationError(
            "tables.schema cannot be used with Django on MySQL, where a schema is another database, so that tests "
            "would write to the real tables; use tables.prefix"
        )


def _values() -> dict[str, Any]:
    values = getattr(django_settings, "RELIAMQ", {})
    if not isinstance(values, Mapping):  # the value is not shown, because it may be a URL with a password
        raise ConfigurationError("RELIAMQ must be a dict, such as {'broker': 'embedded:///broker.db'}")
    if "database" in values:
        raise ConfigurationError(
            "RELIAMQ['database'] cannot be set, because messages must be in the transactions of Django's own "
            "database; remove it, and name an entry of DATABASES in RELIAMQ['alias'] if it is not 'default'"
        )
    return dict(values)
