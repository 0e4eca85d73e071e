"""Separates reliamq's settings from the rest of a PostgreSQL URL, which the client reads as libpq does."""

import re
from collections.abc import Mapping
from urllib.parse import parse_qs, urlencode

from pydantic import Field

from reliamq.logkit import LogSettings
from reliamq.parts._partitions import PARTITIONS, without_overridden_spelling
from reliamq.parts.connecting import read_url
from reliamq.parts.settings import ShareCount
from reliamq_postgresql.security import UNSUPPORTED, check_security

# The client does not know these, or knows them as sslmode. check_security has refused the values that matter.
NEEDLESS = re.compile("|".join(["connect_timeout", "keepalives.*", "ssl", *UNSUPPORTED]))


class PostgresqlSettings(LogSettings):
    """connections: how many one process opens at most for statements.  A worker has one more, on which it listens."""

    shares: ShareCount = 16  # publishers wait for each other's commits only within a share
    connections: int = Field(default=4, ge=1)


def read_settings(url: str, section: Mapping[str, object]) -> tuple[str, list[str], PostgresqlSettings]:
    """Return the URL without secrets, URLs for the client, and reliamq's settings.  Raises ConfigurationError.

    The client's URLs differ only in the host that they begin with.
    """
    with_host = re.sub(r"^([^/]*//(?:[^/?]*@)?)(?=/|\?|$)", r"\1localhost", url)  # a local socket needs no host
    parts = read_url(with_host, default_port=5432)
    shown = f"{parts.plain}/{parts.path or ''}"
    check_security(shown, parts.query)

    own_names = {PARTITIONS, *PostgresqlSettings.model_fields}
    own = {name: value for name, value in parts.query.items() if name in own_names}
    rest = {"user": parts.username, "password": parts.password, "dbname": parts.path, "sslmode": parts.query.get("ssl")}
    rest |= {name: value for name, value in parts.query.items() if name not in own and not NEEDLESS.fullmatch(name)}
    repeated = parse_qs(url.partition("?")[2])
    named = ",".join(repeated.get("host", ()))
    hosts = (named or (parts.plain.partition("://")[2] if with_host == url else "")).split(",")
    ports = ",".join(repeated.get("port", ())).split(",")
    orders = [{**rest, "host": _rotated(hosts, first), "port": _rotated(ports, first)} for first in range(len(hosts))]
    dsns = [f"postgresql://?{urlencode({name: value for name, value in one.items() if value})}" for one in orders]
    values = {**without_overridden_spelling(section, own), **own}
    return shown, dsns, PostgresqlSettings.checked("PostgreSQL", shown, values)


def _rotated(items: list[str], first: int) -> str:
    return ",".join(items[first:] + items[:first])
