"""Parses the URL of a networked broker, loads its certificates, and explains connection failures.

Error messages never show a password. Nothing here connects to the broker.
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
from reliamq.parts.credentials import PASSWORD_SETTINGS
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

    Attributes:
        scheme: The scheme.
        servers: Each server as `host:port`.
        username: The decoded user name, or None.
        password: The decoded password, or None.
        path: The decoded path without its leading slash, or None.
        query: The settings in the query string.
        plain: Only the scheme and the servers, for error messages.
    """

    scheme: str
    servers: tuple[str, ...]
    username: str | None = field(repr=False)  # it may be a token
    password: str | None = field(repr=False)
    path: str | None
    query: Mapping[str, str] = field(repr=False)
    plain: str


class _TlsFiles(Protocol):
    """The settings of a connection that `tls_context` reads."""

    @property
    def url(self) -> str: ...  # without secrets
    @property
    def ca_file(self) -> str | None: ...
    @property
    def cert_file(self) -> str | None: ...
    @property
    def key_file(self) -> str | None: ...


class Secured(_TlsFiles, Protocol):
    """The settings of a connection that `tls_context` and `contradictions` read."""

    @property
    def tls(self) -> bool: ...
    @property
    def username(self) -> str | None: ...
    @property
    def password(self) -> object | None: ...


def read_url(url: str, *, default_port: int) -> BrokerUrl:
    """Split a broker's URL into its parts.

    Raises:
        ConfigurationError: The URL is invalid.
    """
    try:
        parts = _split(url)
    except ValueError:  # its text may contain the password
        raise _unparsable(url.partition("://")[0]) from None
    if "@" not in parts.netloc and "@" in parts.path + parts.query + parts.fragment:
        raise _unparsable(parts.scheme)
    return _parse(parts, default_port)


def _split(url: str) -> SplitResult:
    """Split a URL, and also accept IPv6 addresses in a server list, which recent versions of `urlsplit` reject."""
    match = re.fullmatch(r"([^/?#]*//(?>(?:[^/?#]*@)?))([^/?#]*)(.*)", url)
    if match is None or "," not in match[2] or "[" not in match[2]:
        return urlsplit(url)

    start, hosts, rest = match.groups()
    for host in hosts.split(","):
        parts = urlsplit(f"{start}{host.strip()}{rest}")  # raises ValueError for an invalid address

    credentials, separator, _ = parts.netloc.rpartition("@")
    return parts._replace(netloc=credentials + separator + hosts)


def _unparsable(scheme: str) -> ConfigurationError:
    """Return the error for a URL that cannot be parsed. It shows only the scheme."""
    return ConfigurationError(
        f"{scheme}://: the URL cannot be read, and is not shown because its password may be the cause: in user "
        "and password percent-encode '/' as %2F, '?' as %3F, '#' as %23, '[' as %5B, and elsewhere '@' as %40"
    )


def _parse(parts: SplitResult, default_port: int) -> BrokerUrl:
    credentials, _, hosts = parts.netloc.rpartition("@")
    _check_separators(parts, hosts, default_port)
    hosts = "".join(hosts.split())  # allow a space after each comma
    plain = f"{parts.scheme}://{hosts}"

    if parts.fragment and not credentials:  # the fragment may be the end of a password in a URL without a host
        raise _unparsable(parts.scheme)
    if parts.fragment:
        raise ConfigurationError(f"{plain}: '#' has no meaning there; in a password write '%23'")

    servers = tuple(_parse_server(plain, host, default_port, bool(credentials)) for host in hosts.split(","))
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


def _parse_server(url: str, host: str, default_port: int, has_user: bool) -> str:
    """Return `host:port`, with the default port if `host` has none. Raise ConfigurationError if it is invalid."""
    name, colon, port = host.rpartition(":")
    if not colon or host.endswith("]"):  # an IPv6 address has colons of its own, in brackets
        name = host
        port = str(default_port)

    if not name or not port.isdecimal() or not port.isascii() or not 0 < int(port) < 65536:
        scheme = url.partition("://")[0]
        if not has_user:  # it may be a user and a password without a host
            host = f"{host.partition(':')[0]}:***"
            url = f"{scheme}://{host}"
        example = f"{scheme}://host1:{default_port},host2:{default_port}"
        raise ConfigurationError(f"{url}: '{host}' is not a valid host:port; write {example}")

    return f"{name}:{port}"


def values_of(parts: BrokerUrl, section: Mapping[str, object], forbidden: Mapping[str, str]) -> dict[str, object]:
    """Merge the settings of a URL with those of the configuration. The URL takes precedence.

    A URL that supplies a password in any way overrides every way in which the section does, so that brokers of one
    kind can have different credentials.

    Args:
        parts: The parsed URL.
        section: The backend's section of the configuration.
        forbidden: The settings that must not be set, each with the reason.

    Raises:
        ConfigurationError: A forbidden setting is set.
    """
    if parts.password or not parts.query.keys().isdisjoint(PASSWORD_SETTINGS):
        section = {name: value for name, value in section.items() if name not in PASSWORD_SETTINGS}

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
    """Format pydantic's validation errors as one line.

    Args:
        faults: The result of `error.errors(include_input=False, include_url=False)`, which contains no values.
    """
    return "; ".join(f"{'.'.join(str(part) for part in fault['loc'])}: {fault['msg']}" for fault in faults)


def contradictions(settings: Secured) -> Iterator[str]:
    """Yield an error message for each pair of conflicting settings."""
    files = [name for name in ("ca_file", "cert_file", "key_file") if getattr(settings, name)]
    if files and not settings.tls:
        scheme = settings.url.partition("://")[0]
        yield f"'{files[0]}' is set and the connection is not encrypted; write {scheme}s://"
    if settings.key_file and not settings.cert_file:
        yield "'key_file' is set and 'cert_file' is not; a client key requires its certificate"
    has_password = any(getattr(settings, name, None) for name in PASSWORD_SETTINGS)
    if settings.username and not has_password:  # the name is not shown, because it may be a token
        yield "the user has no password; write user:password@ or set 'password'"
    if settings.password and not settings.username:
        yield "a password is set and no user; write user:password@ or set 'username'"


def tls_context(settings: _TlsFiles) -> ssl.SSLContext:
    """Create the TLS context.

    Raises:
        ConfigurationError: A certificate or a key cannot be used.
    """
    context = ssl.create_default_context(cafile=_checked_path(settings, "ca_file"))
    certificate = _checked_path(settings, "cert_file")
    key = _checked_path(settings, "key_file")
    if certificate is not None:
        try:
            context.load_cert_chain(certificate, key, password=lambda: "")  # otherwise OpenSSL prompts for a password
        except OSError as error:
            raise ConfigurationError(
                f"{settings.url}: 'cert_file' ({certificate}) and 'key_file' ({key or 'the same file'}) do not hold a "
                f"certificate and its key, PEM and not encrypted: {_describe_os_error(error)}"
            ) from error
    return context


def _checked_path(settings: _TlsFiles, name: str) -> str | None:
    """Return the path in the setting `name`, or None. Raise ConfigurationError if the file cannot be used."""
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
        raise ConfigurationError(
            f"{settings.url}: '{name}' must name {what}; '{path}': {_describe_os_error(error)}"
        ) from error
    return path


def _describe_os_error(error: OSError) -> str:
    return error.strerror or str(error)


def causes_of(error: BaseException) -> list[BaseException]:
    """Return an exception and its chain of causes, outermost first."""
    causes = [error]
    while len(causes) < 10 and (cause := causes[-1].__cause__ or causes[-1].__context__) is not None:
        causes.append(cause)
    return causes


def why_no_connection(settings: Secured, cause: BaseException, scheme: str) -> str:
    """Explain a TLS or network error, or return an empty string for any other error.

    Args:
        settings: The settings of the connection.
        cause: The error.
        scheme: The backend's URL scheme for connections without TLS.
    """
    match cause:
        case ssl.SSLCertVerificationError(verify_message=fault):
            by = f"'{settings.ca_file}'" if settings.ca_file else "the system's authorities"
            advice = "set 'ca_file', and use a host name that the certificate lists"
            return f"its certificate is not accepted by {by} ({fault}); {advice}"
        case ssl.SSLError(reason=reason):
            return f"the TLS handshake failed ({reason}); use its TLS port, or {scheme}://"
        case socket.gaierror():
            return "the host name cannot be resolved"
        case ConnectionRefusedError():
            return "connection refused"
    return ""
