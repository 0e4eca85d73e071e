"""Reads the URL and the certificates of a networked broker, and explains why a connection to it failed.

Errors say what is wrong and never show a password.  Nothing here connects to the broker.
"""

from __future__ import annotations

import re
import socket
import ssl
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol
from urllib.parse import SplitResult, parse_qsl, unquote, urlsplit

from reliamq.parts._partitions import without_overridden_spelling
from reliamq.spi.errors import ConfigurationError

__all__ = [
    "BrokerUrl",
    "Secured",
    "causes_of",
    "contradictions",
    "described",
    "read_url",
    "tls_context",
    "values_of",
    "why_no_connection",
]


@dataclass(frozen=True, slots=True)
class BrokerUrl:
    """The parts of a broker's URL: `scheme://[user:password@]host[:port],host[:port]…[/path][?setting=value]`.

    servers: each as `host:port`.  path: decoded, without its first slash; None if there is no path.
    query: the settings.  plain: only the scheme and the servers, for errors.
    """

    scheme: str
    servers: tuple[str, ...]
    username: str | None = field(repr=False)  # it may be a token
    password: str | None = field(repr=False)
    path: str | None
    query: Mapping[str, str] = field(repr=False)
    plain: str


class Secured(Protocol):
    """The settings of a connection that `tls_context` and `contradictions` read."""

    @property
    def url(self) -> str: ...  # without secrets
    @property
    def tls(self) -> bool: ...
    @property
    def username(self) -> str | None: ...
    @property
    def password(self) -> object | None: ...
    @property
    def ca_file(self) -> str | None: ...
    @property
    def cert_file(self) -> str | None: ...
    @property
    def key_file(self) -> str | None: ...


def read_url(url: str, *, default_port: int) -> BrokerUrl:
    """Split a broker's URL into its parts.  Raises ConfigurationError that says what is wrong."""
    try:
        parts = urlsplit(url)
    except ValueError:  # its text may contain the password
        raise _unreadable(url.partition("://")[0]) from None
    if "@" not in parts.netloc and "@" in parts.path + parts.query + parts.fragment:
        raise _unreadable(parts.scheme)
    return _read(parts, default_port)


def _unreadable(scheme: str) -> ConfigurationError:
    """Return the error for a URL that cannot be read.  It shows only the scheme."""
    return ConfigurationError(
        f"{scheme}://: the URL cannot be read, and is not shown because it may be the password that breaks it: in user "
        "and password percent-encode '/' as %2F, '?' as %3F, '#' as %23, '[' as %5B, and elsewhere '@' as %40"
    )


def _read(parts: SplitResult, default_port: int) -> BrokerUrl:
    credentials, _, hosts = parts.netloc.rpartition("@")
    _check_separators(parts, hosts, default_port)
    hosts = "".join(hosts.split())  # some people write a space after each comma
    plain = f"{parts.scheme}://{hosts}"
    if parts.fragment and not credentials:  # it may be the end of a password whose host is missing
        raise _unreadable(parts.scheme)
    if parts.fragment:
        raise ConfigurationError(f"{plain}: '#' has no meaning there; in a password write '%23'")
    servers = tuple(_server(plain, host, default_port, bool(credentials)) for host in hosts.split(","))
    user, colon, password = credentials.partition(":")
    return BrokerUrl(
        scheme=parts.scheme,
        servers=servers,
        username=unquote(user) if credentials else None,
        password=unquote(password) if colon else None,
        path=unquote(parts.path[1:]) if parts.path not in ("", "/") else None,
        query=dict(parse_qsl(parts.query, keep_blank_values=True)),
        plain=plain,
    )


def _check_separators(parts: SplitResult, hosts: str, default_port: int) -> None:
    """Raise ConfigurationError if a server list is not separated by commas. The list may contain a password."""
    if ";" in hosts:
        fault = "servers are separated by commas, not by semicolons"
    elif hosts.endswith(":") and parts.path.startswith("//"):
        fault = "the URL has a second scheme, but only one is allowed, before the first server"
    elif any(len(host.split()) > 1 for host in re.sub(r"\s*:\s*", ":", hosts).split(",")):
        fault = "servers are separated by commas, not by spaces"
    else:
        return

    example = f"{parts.scheme}://host1:{default_port},host2:{default_port}"
    raise ConfigurationError(f"{parts.scheme}://: {fault}; write {example}")


def _server(url: str, host: str, default_port: int, has_user: bool) -> str:
    """Return `host` with its port or the default one, or raise ConfigurationError.  has_user: the URL has a user."""
    name, colon, port = host.rpartition(":")
    if not colon or host.endswith("]"):  # an IPv6 address has colons of its own, in brackets
        name, port = host, str(default_port)
    if not name or not port.isdecimal() or not port.isascii() or not 0 < int(port) < 65536:
        scheme = url.partition("://")[0]
        if not has_user:  # it may be a user and a password without a host
            host = f"{host.partition(':')[0]}:***"
            url = f"{scheme}://{host}"
        example = f"{scheme}://host1:{default_port},host2:{default_port}"
        raise ConfigurationError(f"{url}: '{host}' is no host:port; write {example}")
    return f"{name}:{port}"


def values_of(parts: BrokerUrl, section: Mapping[str, object], forbidden: Mapping[str, str]) -> dict[str, object]:
    """Return the settings from the URL and from `section`, the backend's part of the configuration.  The URL wins.

    forbidden: settings that nobody may set, each with the reason.  Raises ConfigurationError if one of them is set.
    """
    values: dict[str, object] = {**without_overridden_spelling(section, parts.query), **parts.query}
    for name, why in forbidden.items():
        if name in values:
            raise ConfigurationError(f"{parts.plain}: '{name}' cannot be set: {why}")
    values["servers"] = parts.servers
    if parts.username is not None:
        values["username"] = parts.username
    if parts.password is not None:
        values["password"] = parts.password
    return values


def described(faults: Iterable[Mapping[str, Any]]) -> str:
    """Return the errors that pydantic found in settings, in one line.

    faults: the result of `error.errors(include_input=False, include_url=False)`, which shows no values.
    """
    return "; ".join(f"{'.'.join(str(part) for part in fault['loc'])}: {fault['msg']}" for fault in faults)


def contradictions(settings: Secured) -> Iterator[str]:
    """Yield a sentence for each pair of settings that do not fit together."""
    files = [name for name in ("ca_file", "cert_file", "key_file") if getattr(settings, name)]
    if files and not settings.tls:
        scheme = settings.url.partition("://")[0]
        yield f"'{files[0]}' is set and the connection is not encrypted; write {scheme}s://"
    if settings.key_file and not settings.cert_file:
        yield "'key_file' is set and 'cert_file' is not; a key alone proves nothing"
    if settings.username and not settings.password:  # the name is not shown, because it may be a token
        yield "the user has no password; write user:password@ or set 'password'"
    if settings.password and not settings.username:
        yield "a password is set and no user; write user:password@ or set 'username'"


def tls_context(settings: Secured) -> ssl.SSLContext:
    """Make the TLS context.  Raises ConfigurationError if a certificate or a key cannot be used."""
    context = ssl.create_default_context(cafile=_readable(settings, "ca_file"))
    certificate, key = _readable(settings, "cert_file"), _readable(settings, "key_file")
    if certificate is not None:
        try:
            context.load_cert_chain(certificate, key, password=lambda: "")  # otherwise OpenSSL asks on the terminal
        except OSError as error:
            raise ConfigurationError(
                f"{settings.url}: 'cert_file' ({certificate}) and 'key_file' ({key or 'the same file'}) do not hold a "
                f"certificate and its key, PEM and not encrypted: {_said(error)}"
            ) from error
    return context


def _readable(settings: Secured, name: str) -> str | None:
    """Return the path in the setting `name`, or None.  Raises ConfigurationError if the file cannot be used."""
    path: str | None = getattr(settings, name)
    if path is None:
        return None
    try:
        with open(path, "rb"):
            pass
        if name == "ca_file":
            ssl.create_default_context(cafile=path)
    except OSError as error:
        what = "certificates in PEM format" if isinstance(error, ssl.SSLError) else "a file that can be read"
        raise ConfigurationError(f"{settings.url}: '{name}' must name {what}; '{path}': {_said(error)}") from error
    return path


def _said(error: OSError) -> str:
    return error.strerror or str(error)


def causes_of(error: BaseException) -> list[BaseException]:
    """Return the error and the errors that led to it, the latest first."""
    causes = [error]
    while len(causes) < 10 and (cause := causes[-1].__cause__ or causes[-1].__context__) is not None:
        causes.append(cause)
    return causes


def why_no_connection(settings: Secured, cause: BaseException, scheme: str) -> str:
    """Explain an error of TLS or of the network, or return "" for other errors.  scheme: of a URL without TLS."""
    match cause:
        case ssl.SSLCertVerificationError(verify_message=fault):
            by = f"'{settings.ca_file}'" if settings.ca_file else "the system's authorities"
            return f"its certificate is not accepted by {by} ({fault}); set 'ca_file', name it as it does"
        case ssl.SSLError(reason=reason):
            return f"no TLS could be agreed ({reason}); use its TLS port, or {scheme}://"
        case socket.gaierror():
            return "there is no host of that name"
        case ConnectionRefusedError():
            return "nobody listens there"
    return ""
