"""Refuses libpq security parameters that asyncpg would ignore, before any credentials are sent."""

import configparser
import os
from collections.abc import Mapping
from pathlib import Path

from reliamq.spi import ConfigurationError

UNSUPPORTED = {
    "channel_binding": ("PGCHANNELBINDING", ("disable", "prefer")),
    "gssencmode": ("PGGSSENCMODE", ("disable", "prefer")),
    "require_auth": ("PGREQUIREAUTH", ()),
    "requirepeer": ("PGREQUIREPEER", ()),
    "requiressl": ("PGREQUIRESSL", ("0",)),
    "sslcertmode": ("PGSSLCERTMODE", ("allow",)),
    "sslcrldir": ("PGSSLCRLDIR", ()),
}
"""The parameters that asyncpg lacks, each with its environment variable and the values that require nothing."""


def check_security(url: str, query: Mapping[str, str]) -> None:
    """Check that every security requirement of a connection can be enforced.

    Args:
        url: The URL without secrets, for errors.
        query: The parameters of the URL. As in libpq, they override the service file and the environment.

    Raises:
        ConfigurationError: A requirement would be ignored.
    """
    if query.get("ssl") and query.get("sslmode", query["ssl"]) != query["ssl"]:
        raise ConfigurationError(f"{url}: 'ssl' and 'sslmode' contradict each other; set only 'sslmode'")

    service_name = query.get("service") or os.environ.get("PGSERVICE", "")
    service = _read_service(url, service_name)
    if not query.get("service") and any(name.startswith("ssl") and name not in query for name in service):
        raise ConfigurationError(
            f"{url}: asyncpg ignores PGSERVICE, and so the TLS settings of that service; "
            f"add service={service_name} to the URL"
        )

    def look_up(name: str, variable: str) -> tuple[str, str]:
        if name in query:
            return query[name], "the URL"
        if name in service:
            return service[name], f"service '{service_name}'"
        return os.environ.get(variable, ""), variable

    for name, (variable, optional_values) in UNSUPPORTED.items():
        value, source = look_up(name, variable)
        if value and value not in optional_values:
            raise _unsupported(url, f"{name}={value}", source)

    # For libpq this value implies verify-full. asyncpg takes it for a file name, which it may never open.
    value, source = look_up("sslrootcert", "PGSSLROOTCERT")
    if value == "system":
        raise _unsupported(url, "sslrootcert=system", source)


def _read_service(url: str, name: str) -> Mapping[str, str]:
    """Return the parameters of a service in the user's connection service file."""
    if not name:
        return {}

    path = Path(os.environ.get("PGSERVICEFILE") or os.path.expanduser("~/.pg_service.conf"))
    services = configparser.ConfigParser(interpolation=None, strict=False)
    try:
        services.read(path)
    except (configparser.Error, UnicodeError) as error:
        # The parser's message quotes the line, which may contain a password
        raise ConfigurationError(f"{url}: cannot parse the service file {path} ({type(error).__name__})") from None

    return dict(services[name]) if services.has_section(name) else {}


def _unsupported(url: str, parameter: str, source: str) -> ConfigurationError:
    return ConfigurationError(
        f"{url}: cannot enforce {parameter} (from {source}), because the broker's client, asyncpg, does not support "
        "it; remove it, and protect the connection with sslmode=verify-full and sslrootcert=FILE"
    )
