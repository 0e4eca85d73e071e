"""Converts an entry of `DATABASES` to a URL, for components that open their own connections, such as the relay."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sqlalchemy import URL

from reliamq.database.connecting.credentials import provide_url
from reliamq.database.connecting.mysql import SSL_MODES
from reliamq.database.urls import KEEPS_SESSIONS, parse_keeps_sessions
from reliamq.spi.arguments import need

__all__ = ["database_url", "proxy_keeps_sessions"]

DJANGO_ONLY_OPTIONS = {
    "assume_role",
    "context",
    "cursor_factory",
    "isolation_level",
    "pool",
    "prepare_threshold",
    "server_side_binding",
}
"""The PostgreSQL `OPTIONS` that libpq does not accept. All other options are passed to it."""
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
"""The MySQL `OPTIONS` that take precedence over a top-level setting in Django."""


def database_url(connection: Any) -> str | None:
    """Return the SQLAlchemy URL of a Django connection's database, or None if its vendor is not supported.

    If the backend overrides `get_connection_params()`, for example to get a token from IAM or Vault, reliamq calls
    that method for each connection that it opens to this URL.
    """
    build_url = {"sqlite": _sqlite_url, "postgresql": _postgresql_url, "mysql": _mysql_url}.get(connection.vendor)
    if build_url is None:
        return None

    url = build_url(connection.settings_dict).render_as_string(hide_password=False)
    if connection.vendor != "sqlite" and _overrides_connection_params(connection):
        provide_url(url, lambda: build_url(_current_settings(connection)).render_as_string(hide_password=False))
    return url


def proxy_keeps_sessions(entry: Mapping[str, Any]) -> bool:
    """Return whether an entry of `DATABASES` states that each connection has its own session, despite a proxy."""
    # Not in `OPTIONS`, which Django passes to the driver
    return parse_keeps_sessions(entry.get("PROXY_KEEPS_SESSIONS"), "PROXY_KEEPS_SESSIONS in DATABASES")


def _overrides_connection_params(connection: Any) -> bool:
    method = getattr(connection, "get_connection_params", None)
    return method is not None and not getattr(method, "__module__", "").startswith("django.db.")


def _current_settings(connection: Any) -> dict[str, Any]:
    """Return the backend's connection parameters in the form of an entry of `DATABASES`."""
    options = dict(connection.get_connection_params())
    if role := connection.settings_dict["OPTIONS"].get("assume_role"):
        options["assume_role"] = role

    entry = {name.upper(): options.pop(name, "") for name in ("host", "port", "user", "password")}
    name = options.pop("dbname", "") or options.pop("database", "")
    return {**entry, "NAME": name, "OPTIONS": options}


def _sqlite_url(entry: Mapping[str, Any]) -> URL:
    name = str(entry["NAME"])
    if name == ":memory:":  # other connections cannot access it, which the system check W003 reports
        name = "file:unreachable?mode=memory"
    if not name.startswith("file:"):
        return URL.create("sqlite", database=name)

    file, _, query = name.partition("?")
    return URL.create("sqlite", database=file).update_query_string(f"{query}&uri=true")


def _postgresql_url(entry: Mapping[str, Any]) -> URL:
    options = {name: value for name, value in entry["OPTIONS"].items() if name not in DJANGO_ONLY_OPTIONS}
    if role := entry["OPTIONS"].get("assume_role"):
        escaped = role.replace("\\", "\\\\").replace(" ", "\\ ")
        options["options"] = f"{options.get('options', '')} -c role={escaped}".strip()
    if proxy_keeps_sessions(entry):
        options[KEEPS_SESSIONS] = "true"

    # As in Django, the top-level settings take precedence over `OPTIONS`
    options |= {name: None for name in ("host", "port", "user", "password") if entry[name.upper()]}

    if "," in str(entry["PORT"]):  # a URL can only list several ports in its query string
        options |= {"host": entry["HOST"], "port": entry["PORT"]}
        entry = {**entry, "HOST": "", "PORT": ""}

    return _server_url("postgresql", entry, options, socket_option="host")


def _mysql_url(entry: Mapping[str, Any]) -> URL:
    configured = entry["OPTIONS"]
    options = {name: value for name, value in configured.items() if name in MYSQL_OPTIONS}
    options |= _mysql_tls_options(configured)
    overrides = {key: configured[name] for name, key in MYSQL_OVERRIDES.items() if name in configured}
    return _server_url("mysql", {**entry, **overrides}, options, socket_option="unix_socket")


def _mysql_tls_options(configured: Mapping[str, Any]) -> dict[str, object]:
    """Return the TLS options, with mysqlclient's `ssl_mode` translated for reliamq's drivers."""
    options = {name: value for name, value in configured.items() if name.startswith("ssl_")}
    options |= {f"ssl_{name}": value for name, value in (configured.get("ssl") or {}).items()}

    mode = str(options.pop("ssl_mode", None) or "").upper()
    if not mode:
        return options

    _check_ssl_mode(mode, has_ca=bool(options.get("ssl_ca") or options.get("ssl_capath")))
    if mode == "DISABLED":
        return {"ssl_mode": mode} if "read_default_file" in configured else {}

    # Unless the mode is PREFERRED, any of these options makes TLS mandatory. With a CA, the certificate is verified
    if mode == "PREFERRED":
        options["ssl_mode"] = mode
    return {**options, "ssl_check_hostname": mode == "VERIFY_IDENTITY"}


def _check_ssl_mode(mode: str, *, has_ca: bool) -> None:
    setting = "OPTIONS['ssl_mode'] in DATABASES"
    need(mode in SSL_MODES, setting, f"one of {SSL_MODES}", mode)
    need(
        has_ca or not mode.startswith("VERIFY"),
        setting,
        "a non-verifying mode unless OPTIONS['ssl']['ca'] is set",
        mode,
    )


def _server_url(dialect: str, entry: Mapping[str, Any], options: Mapping[str, object], *, socket_option: str) -> URL:
    """Return the URL of a database on a server. A `HOST` that is a Unix socket path is passed as `socket_option`."""
    host = str(entry["HOST"] or "")
    if host.startswith("/"):
        options = {**options, socket_option: options.get(socket_option) or host}
        host = ""

    password = entry["PASSWORD"] or None
    user = entry["USER"] or (password and "")  # a URL without a user would lose its password
    port = int(entry["PORT"]) if entry["PORT"] else None
    query = {name: str(value) for name, value in options.items() if value is not None}
    return URL.create(dialect, user, password, host or None, port, entry["NAME"] or None, query)
