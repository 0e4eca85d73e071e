"""Connects to MySQL and MariaDB with the TLS mode of the URL.

This module contains all of reliamq's uses of private names of PyMySQL and aiomysql:

- `_request_authentication` and `_connect`: if the server offers no TLS, both drivers authenticate in plain text,
  regardless of their options. Neither has a public hook between the server's greeting and authentication.
- `_sock` and `_writer`: neither driver has keepalive timeouts or public access to its socket. Without them, a statement
  would hang for 15 minutes or more after the host is lost.
"""

from __future__ import annotations

import os
import ssl
from collections.abc import Mapping
from functools import cache
from importlib import import_module
from typing import Any

from reliamq.spi.arguments import need

__all__ = ["SSL_MODES", "aiomysql_socket", "connect_to_mysql", "drop_writes_once_closed", "pymysql_socket"]

CLIENT_SSL = 1 << 11
"""The capability flag with which a server offers TLS."""
CR_SSL_CONNECTION_ERROR = 2026
NO_TLS = "TLS is required, but the server does not offer it; no credentials were sent"
SSL_MODES = ("DISABLED", "PREFERRED", "REQUIRED", "VERIFY_CA", "VERIFY_IDENTITY")
OPTION_FILE_KEYS = ("ca", "capath", "cert", "key", "cipher", "mode")


def connect_to_mysql(dialect: Any, options: Mapping[str, Any]) -> Any:
    """Open a connection with PyMySQL or aiomysql.

    Args:
        dialect: The engine's dialect.
        options: The driver's arguments, as SQLAlchemy derived them from the URL.

    Raises:
        OperationalError: The driver's error class. Also raised if TLS is required and the server does not offer it.
        ConfigurationError: `ssl_mode` is not a valid MySQL mode.
    """
    options = dict(options)
    mode, tls = _take_tls_options(options)
    if mode == "DISABLED":
        if dialect.driver == "pymysql":
            options["ssl_disabled"] = True  # it reads the option file too
    else:
        options["ssl"] = _context(mode, tls)

    uses_tls = mode != "DISABLED"
    is_required = mode != "PREFERRED"
    if dialect.driver == "aiomysql":
        connection_class = _tls_connection("aiomysql", is_required=is_required) if uses_tls else _aiomysql_connection()
        return dialect.connect(**options, async_creator_fn=connection_class.open)
    return _tls_connection("pymysql", is_required=is_required)(**options) if uses_tls else dialect.connect(**options)


def pymysql_socket(connection: Any) -> int:
    """Return the socket descriptor of a PyMySQL connection."""
    descriptor: int = connection._sock.fileno()
    return descriptor


def aiomysql_socket(connection: Any) -> int:
    """Return the socket descriptor of an aiomysql connection."""
    descriptor: int = connection._writer.get_extra_info("socket").fileno()
    return descriptor


def drop_writes_once_closed(connection: Any) -> None:
    """Make an aiomysql connection discard writes after a reset, as asyncio does, so that the next read reports it."""
    # uvloop raises RuntimeError instead. aiomysql propagates it, and callers would not recognize a database error
    writer = connection._writer
    transport = writer.transport
    writer.write = lambda data: None if transport.is_closing() else transport.write(data)


def _take_tls_options(options: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    """Remove the TLS options, and return the mode and the options for a TLS context."""
    tls = _read_option_file(options)
    file_mode = tls.pop("mode", None)
    given = options.pop("ssl", None)  # text from ?ssl=true, or a dict of ssl_ca, ssl_cert and so on
    if isinstance(given, dict):
        tls |= given
    if "ssl_key_password" in options:
        tls["password"] = options.pop("ssl_key_password")

    mode = options.pop("ssl_mode", None)
    is_disabled = _is_true(options.pop("ssl_disabled", False))
    verifies_certificate = _is_true(options.pop("ssl_verify_cert", False))
    verifies_identity = _is_true(options.pop("ssl_verify_identity", False))

    if mode is not None:
        mode = str(mode)
    elif is_disabled:
        mode = "DISABLED"
    elif verifies_identity:
        mode = "VERIFY_IDENTITY"
    elif verifies_certificate:
        mode = "VERIFY_CA"
    elif isinstance(given, str):
        mode = "VERIFY_IDENTITY" if _is_true(given) else "DISABLED"
    elif given:
        mode = "REQUIRED"
    else:
        mode = file_mode or ("REQUIRED" if tls else "DISABLED")

    need(mode.upper() in SSL_MODES, "database: ssl_mode", f"one of {SSL_MODES}", mode)
    return mode.upper(), tls


def _is_true(value: object) -> bool:
    return str(value).lower() not in ("false", "no", "off", "0", "none", "disabled")


def _read_option_file(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the TLS options in `read_default_file`, which aiomysql ignores."""
    path = options.get("read_default_file")
    if not path:
        return {}

    parser = import_module("pymysql.optionfile").Parser()
    parser.read(os.path.expanduser(path))
    group = options.get("read_default_group") or "client"
    return {key: parser.get(group, f"ssl-{key}") for key in OPTION_FILE_KEYS if parser.has_option(group, f"ssl-{key}")}


def _context(mode: str, tls: Mapping[str, Any]) -> ssl.SSLContext:
    """Create the TLS context for either driver. A configured certificate authority is verified in every mode."""
    context = ssl.create_default_context(cafile=tls.get("ca"), capath=tls.get("capath"))
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the certificates that MySQL generates fail the strict checks
    if "cert" in tls:
        context.load_cert_chain(tls["cert"], tls.get("key"), tls.get("password"))
    if "cipher" in tls:
        context.set_ciphers(tls["cipher"])

    if mode.startswith("VERIFY"):
        context.check_hostname = mode == "VERIFY_IDENTITY" or tls.get("check_hostname") is True
    elif "ca" in tls or "capath" in tls:
        context.check_hostname = tls.get("check_hostname", True)
    else:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


@cache
def _tls_connection(driver: str, *, is_required: bool) -> Any:
    """Return a subclass of the driver's connection that authenticates without TLS only if TLS is optional."""
    base: Any = import_module("pymysql.connections").Connection if driver == "pymysql" else _aiomysql_connection()

    class Connection(base):  # type: ignore[misc]  # the drivers are optional, and have no annotations
        __module__ = base.__module__  # the outbox and the pool recognize a driver by its module

        def _request_authentication(self) -> Any:
            if not self.server_capabilities & CLIENT_SSL:
                if is_required:
                    raise import_module("pymysql").OperationalError(CR_SSL_CONNECTION_ERROR, NO_TLS)
                self.client_flag &= ~CLIENT_SSL  # both drivers would still announce TLS, which MySQL rejects
            return super()._request_authentication()

    return Connection


@cache
def _aiomysql_connection() -> Any:
    """Return a subclass of aiomysql's connection that does not leak its socket after a cancellation or a reset."""
    base: Any = import_module("aiomysql.connection").Connection

    class Connection(base):  # type: ignore[misc]  # see above
        __module__ = base.__module__

        @classmethod
        async def open(cls, **options: Any) -> Any:
            connection = cls(**options)
            try:
                await connection._connect()
            except BaseException:
                connection.close()
                raise
            return connection

        async def ensure_closed(self) -> None:
            try:
                await super().ensure_closed()
            finally:
                self.close()

    return Connection
