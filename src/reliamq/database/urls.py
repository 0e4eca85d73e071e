"""Parses and validates database URLs. Errors explain the problem and the fix, but never show the password."""

from __future__ import annotations

import os
import re

from pydantic import TypeAdapter, ValidationError
from sqlalchemy import URL, make_url
from sqlalchemy.exc import ArgumentError, NoSuchModuleError

from reliamq.parts.credentials import SOURCE_SETTINGS
from reliamq.spi import ConfigurationError

__all__ = ["KEEPS_SESSIONS", "keeps_sessions", "parse_keeps_sessions", "parse_url", "read_url", "shown"]

DRIVERS = {
    "sqlite": ("aiosqlite", "pysqlite"),
    "postgresql": ("psycopg", "psycopg"),
    "mysql": ("aiomysql", "pymysql"),
    "mariadb": ("aiomysql", "pymysql"),
}
"""The default async and synchronous driver of each database, for a URL that names no driver of the required kind."""
ASYNC_ONLY = {"aiosqlite", "asyncpg", "aiomysql", "asyncmy"}
SYNC_ONLY = {"pysqlite", "psycopg2", "pg8000", "pymysql", "mysqldb"}

FILE_PARAMETERS = {"sslrootcert", "sslcert", "sslkey", "ssl_ca", "ssl_cert", "ssl_key"}
"""Parameters that name files. Drivers report a missing file as if the server were unreachable."""
KEEPS_SESSIONS = "proxy_keeps_sessions"
"""The parameter by which an operator states that each connection has its own server session, despite a proxy."""
_BOOLEAN = TypeAdapter(bool)

HOST_LIST = re.compile(r"(postgres(?:ql)?(?:\+\w+)?://(?>(?:[^:/]*(?::[^@]*)?@)?))([^/?@]*,[^/?@]*)([/?].*)?")
HOST = re.compile(r"(?:\[(?P<ipv6>[^\]]+)\]|(?P<name>[^:\[\]]+))(?::(?P<port>\d+))?")
DEFAULT_PORT = "5432"


def parse_url(text: str) -> URL:
    """Parse a URL as SQLAlchemy does, and also libpq's spellings `postgres://` and `host1:port1,host2:port2`.

    Raises:
        ArgumentError: The text is not a URL.
        ValueError: A host or a port is malformed. The error may quote the password.
    """
    listed = HOST_LIST.fullmatch(text)
    try:
        url = make_url(text if listed is None else listed[1] + (listed[3] or ""))
    except ArgumentError as error:
        if isinstance(error.__cause__, ValueError):  # SQLAlchemy 2.1.11 and newer wrap the error for a port
            raise error.__cause__ from None
        raise

    backend, plus, driver = url.drivername.partition("+")
    if backend == "postgres":
        url = url.set(drivername=f"postgresql{plus}{driver}")
    if listed is None:
        return url
    return url.update_query_dict({**_host_parameters(listed[2], needs_ports=driver == "asyncpg"), **url.query})


def _host_parameters(hosts: str, *, needs_ports: bool) -> dict[str, str]:
    """Return a list of hosts as the query parameters that SQLAlchemy understands."""
    names = []
    ports = []
    for host in hosts.split(","):
        parts = HOST.fullmatch(host)
        if parts is None:
            raise ValueError("a host in the list is malformed")
        names.append(parts["ipv6"] or parts["name"])
        ports.append(parts["port"])

    if not any(ports) and not needs_ports:
        return {"host": ",".join(names)}
    # A single port at the end applies to every host, as it does in SQLAlchemy and Django
    common_port = None if any(ports[:-1]) else ports[-1]
    default = common_port or os.environ.get("PGPORT") or DEFAULT_PORT
    return {"host": ",".join(names), "port": ",".join(port or default for port in ports)}


def read_url(text: str, *, is_async: bool) -> URL:
    """Parse and validate a URL, and select an async or a synchronous driver for it.

    The result lacks the parameters `password_file`, `credentials` and `proxy_keeps_sessions`, which no driver knows.

    Raises:
        ConfigurationError: The URL is invalid.
    """
    try:
        url = parse_url(text)
    except ArgumentError:
        raise ConfigurationError("database is not a SQLAlchemy URL; write something like sqlite:///app.db") from None
    except ValueError:  # its message quotes the supposed port, which may be the password
        raise _unreadable(text) from None

    backend, _, driver = url.drivername.partition("+")
    if backend == "sqlite":
        _check_file(url)
    elif "@" in (url.host or "") or (url.username is None and "@" in (url.database or "")):
        raise _unreadable(text)

    for name in FILE_PARAMETERS.intersection(url.query):
        path = str(url.query[name])
        if path != "system" and not os.path.isfile(path):
            raise ConfigurationError(f"{shown(url)}: '{name}' must name a file; {path} is not a file")

    if backend in ("mysql", "mariadb") and any(name.startswith("ssl") for name in url.query):
        driver = ""  # reliamq can enforce TLS only with its default drivers
    if backend in DRIVERS and (not driver or driver in (SYNC_ONLY if is_async else ASYNC_ONLY)):
        url = url.set(drivername=f"{backend}+{DRIVERS[backend][0 if is_async else 1]}")

    try:
        url.get_dialect()
    except NoSuchModuleError:
        raise ConfigurationError(f"{shown(url)}: {_suggest_scheme(backend, driver)}") from None

    if KEEPS_SESSIONS in url.query and backend != "postgresql":
        raise ConfigurationError(f"{shown(url)}: '{KEEPS_SESSIONS}' applies only to PostgreSQL; remove it")
    return url.difference_update_query((*SOURCE_SETTINGS, KEEPS_SESSIONS))


def keeps_sessions(text: str) -> bool:
    """Return a URL's `proxy_keeps_sessions`. Raises ConfigurationError if that is not a boolean."""
    url = parse_url(text)
    return parse_keeps_sessions(url.query.get(KEEPS_SESSIONS, False), f"{shown(url)}: '{KEEPS_SESSIONS}'")


def parse_keeps_sessions(value: object, setting: str) -> bool:
    """Parse the value like any boolean setting, or raise a ConfigurationError that names `setting`."""
    try:
        return _BOOLEAN.validate_python(str(value or False).strip())
    except ValidationError:  # the value is not shown, because a malformed URL may continue with a password
        raise ConfigurationError(f"{setting} must be either true or false") from None


def shown(url: URL) -> str:
    """Describe a database for an error message, without the secrets in its URL."""
    # Parameters may be secret too
    hosts = url.query.get("host")
    if url.host is None and isinstance(hosts, str) and "," in hosts:
        url = url.set(host=hosts)
    return f"database {url.set(query={}).render_as_string()}"


def _unreadable(text: str) -> ConfigurationError:
    """Return the error for an unparsable URL, which does not show the URL."""
    return ConfigurationError(
        f"database {text.partition('://')[0]}://: the URL cannot be read, and is not shown because the password may be "
        "the cause: in user and password percent-encode '@' as %40, ':' as %3A, '/' as %2F, and give the port as a "
        "number"
    )


def _suggest_scheme(backend: str, driver: str) -> str:
    if backend == "psql":
        return "write postgresql:// instead"
    if backend in DRIVERS:
        return f"unknown driver '{driver}'; write {backend}:// to use the default driver"
    return f"unknown database type '{backend}'; write one of {', '.join(f'{name}://' for name in DRIVERS)}"


def _check_file(url: URL) -> None:
    """Raise ConfigurationError if a SQLite URL has a host or credentials, or its directory is missing."""
    for name in SOURCE_SETTINGS:
        if name in url.query:
            raise ConfigurationError(f"{shown(url)}: SQLite has no passwords; remove '{name}' from the URL")

    # SQLite's own error would not name the cause
    if url.host:
        raise ConfigurationError(f"{shown(url)}: a file URL needs three slashes; write sqlite:///{url.host}")

    file = url.database or ":memory:"
    if file == ":memory:" or file.startswith("file:"):
        return
    folder = os.path.dirname(os.path.abspath(file))
    if not os.path.isdir(folder):
        raise ConfigurationError(f"{shown(url)}: there is no folder {folder}; create it, or correct the path")
