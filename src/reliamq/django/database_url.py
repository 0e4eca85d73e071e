"""Writes an entry of `DATABASES` as a URL, for the parts of reliamq that make their own connections, as a relay."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sqlalchemy import URL

from reliamq.database.credentials import provide_url
from reliamq.spi.arguments import need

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
"""The `OPTIONS` for PostgreSQL that libpq does not know.  It gets all others."""
MYSQL_OPTIONS = {"charset", "connect_timeout", "init_command", "read_default_file", "read_default_group", "unix_socket"}
MYSQL_OVERRIDES = {
    "host": "HOST",
    "port": "PORT",
    "user": "USER",
    "passwd": "PASSWORD",
    "password": "PASSWORD",
    "db": "NAME",
    "database": "NAME",
}
"""The `OPTIONS` for MySQL that Django prefers to a key of the entry."""
SSL_MODES = ("DISABLED", "PREFERRED", "REQUIRED", "VERIFY_CA", "VERIFY_IDENTITY")


def database_url(connection: Any) -> str | None:
    """Return the SQLAlchemy URL of a Django connection's database, or None if reliamq does not know its kind.

    If the backend overrides `get_connection_params()`, for example to get a token from IAM or Vault, reliamq calls
    that method for each connection that it opens to this URL.
    """
    write = {"sqlite": _sqlite, "postgresql": _postgresql, "mysql": _mysql}.get(connection.vendor)
    if write is None:
        return None

    url = write(connection.settings_dict).render_as_string(hide_password=False)
    if connection.vendor != "sqlite" and _has_own_parameters(connection):
        provide_url(url, lambda: write(_current_entry(connection)).render_as_string(hide_password=False))
    return url


def _has_own_parameters(connection: Any) -> bool:
    method = getattr(connection, "get_connection_params", None)
    return method is not None and not getattr(method, "__module__", "").startswith("django.db.")


def _current_entry(connection: Any) -> dict[str, Any]:
    """Return the backend's connection parameters in the form of an entry of `DATABASES`."""
    options = dict(connection.get_connection_params())
    if role := connection.settings_dict["OPTIONS"].get("assume_role"):
        options["assume_role"] = role

    entry = {name.upper(): options.pop(name, "") for name in ("host", "port", "user", "password")}
    name = options.pop("dbname", "") or options.pop("database", "")
    return {**entry, "NAME": name, "OPTIONS": options}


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
    options |= {name: None for name in ("host", "port", "user", "password") if entry[name.upper()]}  # as in Django
    if "," in str(entry["PORT"]):  # only the query of a URL can have several ports
        options |= {"host": entry["HOST"], "port": entry["PORT"]}
        entry = {**entry, "HOST": "", "PORT": ""}
    return _server("postgresql", entry, options, socket="host")


def _mysql(entry: Mapping[str, Any]) -> URL:
    given = entry["OPTIONS"]
    options = {name: value for name, value in given.items() if name in MYSQL_OPTIONS}
    overrides = {key: given[name] for name, key in MYSQL_OVERRIDES.items() if name in given}
    return _server("mysql", {**entry, **overrides}, options | _mysql_tls(given), socket="unix_socket")


def _mysql_tls(given: Mapping[str, Any]) -> dict[str, object]:
    """Return the options for TLS, with mysqlclient's `ssl_mode` in the words that reliamq's drivers know."""
    options = {name: value for name, value in given.items() if name.startswith("ssl_")}
    options |= {f"ssl_{name}": value for name, value in (given.get("ssl") or {}).items()}
    if not (mode := str(options.pop("ssl_mode", None) or "").upper()):
        return options
    _check_ssl_mode(mode, has_authority=bool(options.get("ssl_ca") or options.get("ssl_capath")))
    if mode == "PREFERRED":
        options["ssl_mode"] = mode
    # Without that mode any of these options requires TLS, and with an authority the certificate is verified
    if mode == "DISABLED":
        return {"ssl_mode": mode} if "read_default_file" in given else {}
    return {**options, "ssl_check_hostname": mode == "VERIFY_IDENTITY"}


def _check_ssl_mode(mode: str, *, has_authority: bool) -> None:
    where = "OPTIONS['ssl_mode'] in DATABASES"
    need(mode in SSL_MODES, where, f"one of {SSL_MODES}", mode)
    need(has_authority or not mode.startswith("VERIFY"), where, "given with OPTIONS['ssl']['ca'] to verify", mode)


def _server(kind: str, entry: Mapping[str, Any], options: Mapping[str, object], *, socket: str) -> URL:
    """Return the URL of a database on a server.  socket: the driver's option for a `HOST` that is a path."""
    host, password = str(entry["HOST"] or ""), entry["PASSWORD"] or None
    if host.startswith("/"):
        host, options = "", {**options, socket: options.get(socket) or host}
    query = {name: str(value) for name, value in options.items() if value is not None}
    user = entry["USER"] or (password and "")  # a URL without a user would lose its password
    port = int(entry["PORT"]) if entry["PORT"] else None
    return URL.create(kind, user, password, host or None, port, entry["NAME"] or None, query)
