"""Writes an entry of ``DATABASES`` as a URL, for the parts of reliamq that make their own connections, as a relay."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sqlalchemy import URL

__all__ = ["database_url"]

ONLY_FOR_DJANGO = {
    "assume_role",
    "context",
    "cursor_factory",
    "isolation_level",
    "pool",
    "prepare_threshold",
    "server_side_binding",
}
"""The ``OPTIONS`` for PostgreSQL that libpq does not know.  It gets all others."""
MYSQL_OPTIONS = {"charset", "connect_timeout", "init_command", "read_default_file", "read_default_group", "unix_socket"}


def database_url(connection: Any) -> str | None:
    """Return the SQLAlchemy URL of a Django connection's database, or None if reliamq does not know its kind."""
    write = {"sqlite": _sqlite, "postgresql": _postgresql, "mysql": _mysql}.get(connection.vendor)
    return None if write is None else write(connection.settings_dict).render_as_string(hide_password=False)


def _sqlite(entry: Mapping[str, Any]) -> URL:
    name = str(entry["NAME"])
    if name == ":memory:":  # no other connection can reach it, as a system check says
        name = "file:unreachable?mode=memory"
    if not name.startswith("file:"):
        return URL.create("sqlite", database=name)
    file, _, query = name.partition("?")
    return URL.create("sqlite", database=file).update_query_string(f"{query}&uri=true")


def _postgresql(entry: Mapping[str, Any]) -> URL:
    options = {name: value for name, value in entry["OPTIONS"].items() if name not in ONLY_FOR_DJANGO}
    if role := entry["OPTIONS"].get("assume_role"):
        escaped = role.replace("\\", "\\\\").replace(" ", "\\ ")
        options["options"] = f"{options.get('options', '')} -c role={escaped}".strip()
    return _server("postgresql", entry, options, socket="host")


def _mysql(entry: Mapping[str, Any]) -> URL:
    options = {name: value for name, value in entry["OPTIONS"].items() if name in MYSQL_OPTIONS}
    options |= {name: value for name, value in entry["OPTIONS"].items() if name.startswith("ssl_")}
    options |= {f"ssl_{name}": value for name, value in (entry["OPTIONS"].get("ssl") or {}).items()}
    return _server("mysql", entry, options, socket="unix_socket")


def _server(kind: str, entry: Mapping[str, Any], options: Mapping[str, object], *, socket: str) -> URL:
    """Return the URL of a database on a server.  socket: the driver's option for a ``HOST`` that is a path."""
    host, password = str(entry["HOST"] or ""), entry["PASSWORD"] or None
    if host.startswith("/"):
        host, options = "", {**options, socket: host}
    query = {name: str(value) for name, value in options.items() if value is not None}
    user = entry["USER"] or (password and "")  # a URL without a user would lose its password
    port = int(entry["PORT"]) if entry["PORT"] else None
    return URL.create(kind, user, password, host or None, port, entry["NAME"] or None, query)
