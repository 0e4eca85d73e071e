"""The settings of the embedded broker, and how its URLs are read.  Nothing is opened here."""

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
    """Settings of the embedded broker, from its section of the configuration or the URL's query.

    max_bytes: a new message that would make the file larger than this is rejected.  None: only the disk is a limit.
    patience_seconds: how long an operation waits while another process has the file locked, before it fails.
    """

    max_bytes: int | None = Field(default=None, ge=1_000_000)
    patience_seconds: float = Field(default=30.0, gt=0, le=3600)


@dataclass(frozen=True, slots=True)
class Location:
    """The place and the settings of a broker.

    url: the URL without its query.
    path: the absolute path of the file; None: the broker is in memory.
    name: tells apart several brokers in memory; it is the last part of `memory://name`.
    """

    url: str
    path: str | None
    name: str
    settings: EmbeddedSettings

    def is_missing(self) -> bool:
        """Return whether the broker needs a file that does not exist yet."""
        return self.path is not None and not os.path.exists(self.path)


def locate(url: str, settings: Mapping[str, object]) -> Location:
    """Return the place and the settings of the broker that a URL names.

    settings: the backend's section of the configuration; the URL's query overrides it.
    Raises ConfigurationError if the URL or a setting is wrong.
    """
    parts = urlsplit(url)
    plain = url.partition("?")[0]
    values = {**settings, **dict(parse_qsl(parts.query, keep_blank_values=True))}
    checked = EmbeddedSettings.checked("the embedded broker", plain, values)
    if parts.scheme == "memory":
        if parts.path not in ("", "/"):
            raise ConfigurationError(f"{plain}: a broker in memory has a name and no path; write memory://name")
        return Location(plain, None, parts.netloc, checked)
    if parts.netloc:
        raise ConfigurationError(
            f"{plain}: '{parts.netloc}' stands where a host would; write embedded:///{parts.netloc}{parts.path} "
            "for a relative path, embedded:////folder/file.db for an absolute one"
        )
    # As in SQLAlchemy, embedded:///orders.db is relative, and embedded:////var/lib/orders.db is absolute
    path = unquote(parts.path[1:])
    if not path or path.endswith("/"):
        raise ConfigurationError(f"{plain}: names no file; write embedded:///file.db")
    return Location(plain, os.path.realpath(path), "", checked)
