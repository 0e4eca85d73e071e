"""Separates reliamq's settings from the rest of a PostgreSQL URL, which the client reads as libpq does."""

import re
from collections.abc import Mapping
from urllib.parse import urlencode

from pydantic import Field

from reliamq.logkit import LogSettings
from reliamq.parts.connecting import read_url
from reliamq.parts.settings import ShareCount

NEEDLESS = re.compile("connect_timeout|keepalives.*")  # only libpq knows them, and every request here has a time limit


class PostgresqlSettings(LogSettings):
    """connections: how many one process opens at most for statements.  A worker has one more, on which it listens."""

    shares: ShareCount = 16  # publishers wait for each other's commits only within a share
    connections: int = Field(default=4, ge=1)


def read_settings(url: str, section: Mapping[str, object]) -> tuple[str, str, PostgresqlSettings]:
    """Return the URL without secrets, the URL for the client, and reliamq's settings.  Raises ConfigurationError."""
    parts = read_url(re.sub(r"(://|@)(?=/|\?|$)", r"\1localhost", url, count=1), default_port=5432)
    shown = f"{parts.plain}/{parts.path or ''}"
    own = {name: value for name, value in parts.query.items() if name in PostgresqlSettings.model_fields}
    rest = {name: value for name, value in parts.query.items() if name not in own and not NEEDLESS.fullmatch(name)}
    dsn = f"postgresql://{url.partition('://')[2].partition('?')[0]}?{urlencode(rest)}"
    return shown, dsn, PostgresqlSettings.checked("PostgreSQL", shown, {**section, **own})
