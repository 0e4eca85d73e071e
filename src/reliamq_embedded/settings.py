"""Settings and URL parsing of the embedded broker. Nothing here opens the file."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from urllib.parse import parse_qsl, unquote, urlsplit

from pydantic import Field

from reliamq.parts.settings import CheckedSettings
from reliamq.spi import ConfigurationError

__all__ = ["EmbeddedSettings", "Location", "locate"]


class EmbeddedSettings(CheckedSettings):
    """Settings of the embedded broker, from `[backends.embedded]` or the query of the broker URL.

    Attributes:
        max_bytes: Messages that would grow the file beyond this size are rejected. None means no limit.
        patience_seconds: The busy timeout: how long an operation waits for another process's write lock.
    """

    max_bytes: int | None = Field(default=None, ge=1_000_000)
    patience_seconds: float = Field(default=30.0, gt=0, le=3600)


@dataclass(frozen=True, slots=True)
class Location:
    """Where a broker stores its data, and its settings.

    Attributes:
        url: The URL without its query.
        path: The absolute path of the file, or None for an in-memory broker.
        name: The name in `memory://name`, which distinguishes in-memory brokers.
    """

    url: str
    path: str | None
    name: str
    settings: EmbeddedSettings

    def is_missing(self) -> bool:
        """Return whether the broker needs a file that does not exist yet."""
        return self.path is not None and not os.path.exists(self.path)


def locate(url: str, settings: Mapping[str, object]) -> Location:
    """Parse a broker URL. Its query overrides `settings`, the backend's configuration section.

    Raises:
        ConfigurationError: The URL or a setting is invalid.
    """
    parts = urlsplit(url)
    plain = url.partition("?")[0]
    values = {**settings, **dict(parse_qsl(parts.query, keep_blank_values=True))}
    checked = EmbeddedSettings.checked("the embedded broker", plain, values)

    if parts.scheme == "memory":
        if parts.path not in ("", "/"):
            raise ConfigurationError(f"{plain}: an in-memory broker has a name but no path; write memory://name")
        return Location(plain, None, parts.netloc, checked)

    if parts.netloc:
        raise ConfigurationError(
            f"{plain}: '{parts.netloc}' would be a host name; write embedded:///{parts.netloc}{parts.path} "
            "for a relative path, or embedded:////folder/file.db for an absolute one"
        )

    # As in SQLAlchemy, embedded:///orders.db is relative, and embedded:////var/lib/orders.db is absolute
    path = unquote(parts.path[1:])
    if not path or path.endswith("/"):
        raise ConfigurationError(f"{plain}: the file name is missing; write embedded:///file.db")
    return Location(plain, os.path.realpath(path), "", checked)
